/** Draws the lesson panel, step history, rule toggles and the safety properties. */

import { byId, create, renderList, setText } from './dashboard/dom.js'

/** Show a notice until the next click or step. */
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

/** Link to the next lesson or solution. The last of each kind leads to free play. */
function drawNextLink(view, lesson, lessons) {
  const series = lessons.filter(other => other.off.length === lesson?.off.length)
  const next = series[series.indexOf(lesson) + 1]
  Object.assign(byId('next-lesson'), { hidden: !view.finished, href: next ? `#lesson=${next.name}` : '#' })
  setText(byId('next-lesson'), `Next: ${next?.title ?? 'Free play'} →`)
}

export function drawHistory(view) {
  const items = view.history.toReversed().map(sentence => create('li', {}, sentence))
  byId('history').replaceChildren(...items)
  Object.assign(byId('history'), { hidden: !items.length, start: view.position - 1 })
}

/** Draw the current lesson, or the introduction to free play. */
export function drawLesson(view, lessons) {
  const lesson = lessons.find(({ name }) => name === view.lesson)
  const hasLeft = lesson && view.position > 0 && !view.narration
  const parts = [...new Set(lesson?.narrations)]
  const part = `part ${parts.indexOf(view.narration) + 1} of ${parts.length}`
  setText(byId('title'), lesson?.title ?? 'Free play')
  setText(byId('question'), lesson?.question ?? '')
  const hasOtherRules = view.narration && view.off.some(rule => !lesson.off.includes(rule))
  const narration = hasOtherRules ? `With all rules enabled: ${view.narration}` : view.narration
  setText(byId('narration'), hasLeft ? 'You have left the lesson. You can return to it at any time.' : narration)
  setText(byId('answer'), lesson?.answer ?? '')
  setText(byId('continue'), view.position ? `Continue (${part})` : 'Start')
  byId('welcome').hidden = Boolean(lesson)
  byId('continue').hidden = !lesson || view.diverged || view.finished
  byId('resume').hidden = !view.diverged || view.finished
  byId('solved').hidden = !view.finished
  byId('solved').open &&= view.finished
  drawNextLink(view, lesson, lessons)
}

export function drawRules(view, rules, disableRules) {
  const onchange = () => disableRules([...byId('rules').querySelectorAll('input:not(:checked)')].map(box => box.value))
  const make = rule => create('div', {},
    create('label', {}, create('input', { type: 'checkbox', value: rule.name, onchange }), rule.title),
    lessonLink(rule.name, 'Solution'))
  renderList(byId('rules'), rules, rule => rule.name, make, (row, rule) => {
    row.querySelector('input').checked = !view.off.includes(rule.name)
  })
  const count = view.off.length
  setText(byId('rules-title'), count ? `Disabled rules: ${count}` : 'Break it: disable a rule')
}

export function drawProperties(frame) {
  const make = ({ name, meaning }) => create('button', { title: meaning, onclick: () => notify(`${name}: ${meaning}`) })
  renderList(byId('properties'), frame.properties, property => property.name, make, (button, { name, violation }) => {
    setText(button, `${violation ? '✗' : '✓'} ${name}`)
    button.className = violation ? 'violated' : ''
  })
  const violations = frame.properties
    .filter(({ violation }) => violation)
    .map(({ name, violation }) => `${name}: ${violation}`)
  setText(byId('violation'), [...violations, frame.stopped].join('\n').trim())
}
