/** Forwards user input to the engine and draws the resulting view (see schema.py). */

import { drawMessageActions, drawNodeActions } from './actions.js'
import { byId, create, setText } from './dashboard/dom.js'
import { drawHistory, drawLesson, drawProperties, drawRules, listLessons, notify } from './lesson.js'
import { drawLogs, newestLeader } from './logs.js'
import { loadLab } from './python.js'
import { drawLinks, drawMessages, drawNodes, drawWorkers } from './stage.js'

const STEP_MS = 1200 // at the normal speed
const FRAGMENT_DELAY_MS = 300 // browsers rate-limit history.replaceState

const lab = await loadLab()
const { lessons, rules } = JSON.parse(lab.catalogue())
let view
let selected = {} // node and message ids
let playTimer = null
let fragmentTimer = null

const request = (name, argument = '') => JSON.parse(lab.call(name, String(argument)))
const stepMs = () => STEP_MS / 2 ** byId('speed').value
const countViolations = () => view.frame.properties.filter(property => property.violation).length

function call(name, argument) {
  view = request(name, argument)
  notify(view.error)
  draw()
  clearTimeout(fragmentTimer)
  if (name === 'open') return // keep an invalid URL so that it can be corrected
  fragmentTimer = setTimeout(() => history.replaceState(null, '', `#${view.fragment}`), FRAGMENT_DELAY_MS)
}

function draw() {
  const { frame } = view
  const node = frame.nodes.find(({ id }) => id === selected.node) ?? newestLeader(frame) ?? frame.nodes[0]
  const message = [...frame.messages, frame.message].find(packet => packet && packet.id === selected.message)
  const run = command => {
    selected = { node: message ? selected.node : node.id }
    call('do', command)
  }
  drawStep(frame)
  drawLesson(view, lessons)
  drawHistory(view)
  drawRules(view, rules, off => call('off', off))
  drawProperties(frame)
  drawLogs(frame, node)
  drawWorkers(node)
  drawLinks(frame)
  drawNodes(frame, message ? null : node.id, selectNode)
  drawMessages(frame, selected.message, selectMessage, Math.min(stepMs(), STEP_MS) / 3)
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

function selectNode(node) {
  selected = { node }
  draw()
}

function selectMessage(message) {
  pause()
  selected.message = message
  draw()
}

function showDialog(id) {
  pause()
  byId(id).showModal()
}

function showCode() {
  const { file, line, source } = view.frame.function
  setText(byId('code-name'), `${file}, line ${line}`)
  const lines = source.trimEnd().split('\n').map((text, offset) =>
    create(view.frame.executed_lines.includes(line + offset) ? 'mark' : 'span', {}, `${text}\n`))
  byId('source').replaceChildren(...lines)
  showDialog('code')
}

function pause() {
  clearTimeout(playTimer)
  playTimer = null
  setText(byId('play'), 'Play')
}

/** Step until `isDone` returns true, the lesson ends, or a property is violated. */
function play(isDone) {
  const violated = countViolations()
  pause()
  call('next')
  if (view.error || view.finished || countViolations() > violated || isDone()) return
  playTimer = setTimeout(play, stepMs(), isDone)
  setText(byId('play'), 'Pause')
}

/** Return whether the next step starts a new part of the narration. */
function endsNarration() {
  if (view.position === view.length) return true
  const { narration } = request('go', view.position + 1)
  request('go', view.position)
  return narration !== view.narration
}

function move(name, argument) {
  pause()
  call(name, argument)
}

function openFragment() {
  selected = {}
  move('open', location.hash.slice(1))
  byId('break').open = !view.lesson
}

const clicks = {
  back: () => move('go', Math.max(view.position - 1, 0)),
  next: () => move('next'),
  play: () => playTimer ? pause() : play(() => false),
  continue: () => play(endsNarration),
  resume: () => {
    move('resume')
    byId(view.finished ? 'next-lesson' : 'continue').focus()
  },
  'show-code': showCode,
  'show-message': () => selectMessage(view.frame.message.id),
  'close-message': () => selectNode(selected.node),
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
  if (/^[1-9]$/.test(event.key)) selectNode(Number(event.key))
  if (!keys[event.key]) return
  event.preventDefault()
  notify('')
  keys[event.key]()
}

for (const id in clicks) byId(id).onclick = clicks[id]
byId('position').oninput = event => move('go', event.target.value)
addEventListener('keydown', pressKey)
addEventListener('hashchange', openFragment)
addEventListener('error', event => notify(`The lab crashed. Reload the page. ${event.message.slice(-300)}`))
listLessons(lessons)
byId('loading').hidden = true
byId('lab').hidden = false
openFragment()
