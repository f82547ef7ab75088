/** Draws the lesson's texts, the switches of the rules, and the safety properties. */

import { byId, create, renderList, setText } from './dashboard/dom.js'

/** Show a text until the next click or step. */
export function notify(text) {
  setText(byId('notice'), text)
  byId('notice').togglePopover(text !== '')
}

const lessonLink = (name, ...children) => create('a', { href: `#lesson=${name}` }, ...children)

export function listLessons(lessons) {
  const course = lessons.filter(lesson => !lesson.off.length)
  byId('lesson-list').prepend(...course.map((lesson, position) =>
    lessonLink(lesson.name, create('b', {}, `${position + 1}. ${lesson.title}`), lesson.question)))
  byId('lesson-list').onclick = () => byId('lessons').close()
  byId('first-lesson').href = `#lesson=${course[0].name}`
}

/** Draw the texts of a lesson; without one, the introduction to free play. */
export function drawLesson(view, lesson) {
  const hasLeft = lesson && view.position > 0 && !view.narration
  const parts = [...new Set(lesson?.narrations)]
  const part = `part ${parts.indexOf(view.narration) + 1} of ${parts.length}`
  setText(byId('title'), lesson?.title ?? 'Free play')
  setText(byId('question'), lesson?.question ?? '')
  const hasOtherRules = view.narration && view.off.some(rule => !lesson.off.includes(rule))
  const narration = hasOtherRules ? `With all rules on, this would happen: ${view.narration}` : view.narration
  setText(byId('narration'), hasLeft ? 'You have left the lesson. Go on as you like.' : narration)
  setText(byId('answer'), lesson?.answer ?? '')
  setText(byId('continue'), view.position ? `Continue (at ${part})` : 'Start')
  byId('welcome').hidden = Boolean(lesson)
  byId('continue').hidden = !lesson || hasLeft || view.finished
  byId('solved').hidden = !view.finished
  byId('solved').open &&= view.finished
}

export function drawRules(view, rules, switchOff) {
  const onchange = () => switchOff([...byId('rules').querySelectorAll('input:not(:checked)')].map(box => box.value))
  const make = rule => create('div', {},
    create('label', {}, create('input', { type: 'checkbox', value: rule.name, onchange }), rule.title),
    lessonLink(rule.name, 'Solution'))
  renderList(byId('rules'), rules, rule => rule.name, make, (row, rule) => {
    row.querySelector('input').checked = !view.off.includes(rule.name)
  })
  const count = view.off.length
  setText(byId('rules-title'), count ? `Rules that are off: ${count}` : 'Break it: switch off a rule')
}

export function drawProperties(frame) {
  const make = ({ name, meaning }) => create('button', { title: meaning, onclick: () => notify(`${name}: ${meaning}`) })
  renderList(byId('properties'), frame.properties, property => property.name, make, (button, { name, proof }) => {
    setText(button, `${proof ? '✗' : '✓'} ${name}`)
    button.className = proof ? 'broken' : ''
  })
  const proofs = frame.properties.filter(({ proof }) => proof).map(({ name, proof }) => `${name}: ${proof}`)
  setText(byId('proof'), [...proofs, frame.stopped].join('\n').trim())
}
