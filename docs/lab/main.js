/** Sends the student's clicks and keys to the engine, and draws its answers (see shapes.py). */

import { drawMessageActions, drawNodeActions } from './actions.js'
import { byId, setText } from './dashboard/dom.js'
import { drawLesson, drawProperties, drawRules, listLessons, notify } from './lesson.js'
import { drawLogs, newestLeader } from './logs.js'
import { loadLab } from './python.js'
import { drawLinks, drawMessages, drawNodes } from './stage.js'

const STEP_MS = 1200 // at the normal speed
const ADDRESS_DELAY_MS = 300 // browsers refuse more frequent changes of the address

const lab = await loadLab()
const { lessons, rules } = JSON.parse(lab.catalogue())
let view
let chosen = {} // the ids of a node and of a message
let playTimer = null
let addressTimer = null

const ask = (name, argument = '') => JSON.parse(lab.call(name, String(argument)))
const stepMs = () => STEP_MS / 2 ** byId('speed').value
const countBroken = () => view.frame.properties.filter(property => property.proof).length

function call(name, argument) {
  view = ask(name, argument)
  notify(view.error)
  draw()
  clearTimeout(addressTimer)
  if (name === 'open') return // keep a wrong address, so that it can be corrected
  addressTimer = setTimeout(() => history.replaceState(null, '', `#${view.address}`), ADDRESS_DELAY_MS)
}

function draw() {
  const { frame } = view
  const node = frame.nodes.find(({ id }) => id === chosen.node) ?? newestLeader(frame) ?? frame.nodes[0]
  const message = [...frame.messages, frame.message].find(one => one && one.id === chosen.message)
  const run = command => {
    chosen = { node: message ? chosen.node : node.id }
    call('do', command)
  }
  drawStep(frame)
  drawLesson(view, lessons.find(lesson => lesson.name === view.lesson))
  drawRules(view, rules, off => call('off', off))
  drawProperties(frame)
  drawLogs(frame, node)
  drawLinks(frame)
  drawNodes(frame, message ? null : node.id, chooseNode)
  drawMessages(frame, chosen.message, chooseMessage, Math.min(stepMs(), STEP_MS) / 3)
  byId('node-actions').hidden = Boolean(message)
  byId('message-actions').hidden = !message
  if (message) drawMessageActions(frame, message, run)
  else drawNodeActions(frame, node, run)
}

function drawStep(frame) {
  Object.assign(byId('position'), { max: view.length, value: view.position })
  setText(byId('count'), `Step ${view.position} of ${view.length}`)
  setText(byId('sentence'), frame.sentence)
  setText(byId('section'), frame.section)
  byId('show-message').disabled = !frame.message
  byId('show-code').disabled = !frame.function
}

function chooseNode(node) {
  chosen = { node }
  draw()
}

function chooseMessage(message) {
  pause()
  chosen.message = message
  draw()
}

function showDialog(id) {
  pause()
  byId(id).showModal()
}

function showCode() {
  const { file, line, source } = view.frame.function
  setText(byId('code-name'), `${file}, line ${line}`)
  setText(byId('source'), source)
  showDialog('code')
}

function pause() {
  clearTimeout(playTimer)
  playTimer = null
  setText(byId('play'), 'Play')
}

/** Take steps until `isDone` returns true, the lesson ends, or a property breaks. */
function play(isDone) {
  const broken = countBroken()
  pause()
  call('next')
  if (view.error || view.finished || countBroken() > broken || isDone()) return
  playTimer = setTimeout(play, stepMs(), isDone)
  setText(byId('play'), 'Pause')
}

/** Return whether the next step has another narration. */
function endsNarration() {
  if (view.position === view.length) return true
  const { narration } = ask('go', view.position + 1)
  ask('go', view.position)
  return narration !== view.narration
}

function move(name, argument) {
  pause()
  call(name, argument)
}

function openAddress() {
  chosen = {}
  move('open', location.hash.slice(1))
  byId('break').open = !view.lesson
}

const clicks = {
  back: () => move('go', Math.max(view.position - 1, 0)),
  next: () => move('next'),
  play: () => playTimer ? pause() : play(() => false),
  continue: () => play(endsNarration),
  'show-code': showCode,
  'show-message': () => chooseMessage(view.frame.message.id),
  'close-message': () => chooseNode(chosen.node),
  'show-lessons': () => showDialog('lessons'),
  'show-help': () => showDialog('help'),
}
const keys = {
  ArrowLeft: clicks.back,
  ArrowRight: clicks.next,
  Home: () => move('go', 0),
  End: () => move('go', view.length),
  Escape: clicks['close-message'],
  p: clicks.play,
  P: clicks.play,
}

function pressKey(event) {
  if (event.ctrlKey || event.altKey || event.metaKey || document.querySelector('dialog[open]')) return
  if (event.target === byId('speed') && event.key.length > 1) return
  if (/^[1-9]$/.test(event.key)) chooseNode(Number(event.key))
  if (!keys[event.key]) return
  event.preventDefault()
  notify('')
  keys[event.key]()
}

for (const id in clicks) byId(id).onclick = clicks[id]
byId('position').oninput = event => move('go', event.target.value)
addEventListener('keydown', pressKey)
addEventListener('hashchange', openAddress)
addEventListener('error', event => notify(`The lab has failed. Reload the page. ${event.message.slice(-300)}`))
listLessons(lessons)
byId('loading').hidden = true
byId('lab').hidden = false
openAddress()
