/** Draws the servers, links, messages and workers. Positions are percentages of the stage. */

import { byId, create, renderList, setText } from './dashboard/dom.js'
import { classes, termColour } from './logs.js'

const SHORT_NAMES = { RequestVote: 'Vote?', AppendEntries: 'Append', InstallSnapshot: 'Snapshot' }
const reducedMotion = matchMedia('(prefers-reduced-motion: reduce)')

const asStyle = ({ x, y }) => ({ left: `${x}%`, top: `${y}%` })
const interpolate = (from, to, fraction) =>
  ({ x: from.x + fraction * (to.x - from.x), y: from.y + fraction * (to.y - from.y) })
const isOnLink = (message, a, b) => [a, b].includes(message.sender) && [a, b].includes(message.receiver)

export const isCut = (frame, a, b) => frame.blocked_links.some(cut => cut.includes(a) && cut.includes(b))
export const messageTitle = message => `${message.kind} S${message.sender} → S${message.receiver}`

function nodePosition(frame, id) {
  const angle = 2 * Math.PI * frame.nodes.findIndex(node => node.id === id) / frame.nodes.length
  return { x: 50 + 29 * Math.sin(angle), y: (frame.nodes.length % 2 ? 53 : 50) - 38 * Math.cos(angle) }
}

export function drawLinks(frame) {
  const ids = frame.nodes.map(node => node.id)
  const pairs = ids.flatMap(a => ids.filter(b => a < b).map(b => [a, b]))
  const make = () => document.createElementNS('http://www.w3.org/2000/svg', 'line')
  renderList(byId('links'), pairs, String, make, (line, [a, b]) => {
    const from = nodePosition(frame, a)
    const to = nodePosition(frame, b)
    const ends = { x1: from.x, y1: from.y, x2: to.x, y2: to.y }
    for (const name in ends) line.setAttribute(name, `${ends[name]}%`)
    line.classList = classes({
      busy: frame.messages.some(message => isOnLink(message, a, b)),
      used: frame.message && !frame.lost && isOnLink(frame.message, a, b),
      cut: isCut(frame, a, b),
    })
  })
}

function describeVote(node) {
  if (node.role.endsWith('candidate')) return `${node.votes.length} of ${node.voters.length} votes`
  if (node.role !== 'down' && !node.voters.includes(node.id)) return 'not a member'
  return node.vote ? `voted for S${node.vote}` : 'has not voted'
}

/** Draw the workers as one server's state machine sees them. */
export function drawWorkers(node) {
  const busy = Object.entries(node.executing).map(([task, worker]) => `${worker} runs ${task}`)
  const labels = [...busy, ...node.free.map(worker => `${worker} free`)].sort()
  byId('workers').replaceChildren(
    create('small', {}, `Worker nodes, as S${node.id} sees them`), ...labels.map(label => create('span', {}, label)))
}

/** Draw the election timer. A candidate resets it immediately, so show it empty for the step in which it expired. */
function drawTimer(frame, node, button) {
  const timedOut = frame.timed_out.includes(node.id)
  const ticks = timedOut ? 0 : node.ticks_left
  const countdown = ticks === null ? '' : `${ticks} ${ticks === 1 ? 'tick' : 'ticks'} left`
  button.style.setProperty('--timer', (ticks ?? 0) / frame.timer_scale)
  setText(button.querySelector('.timer'), timedOut ? 'timed out' : countdown)
}

export function drawNodes(frame, selected, select) {
  const make = node => create('button', { onclick: () => select(node.id) },
    create('span', { className: 'disc' }, create('b', {}, `S${node.id}`), create('small')),
    create('span', { className: 'label' }, create('b'), create('small'), create('small', { className: 'timer' })))
  renderList(byId('nodes'), frame.nodes, node => node.id, make, (button, node) => {
    const position = nodePosition(frame, node.id)
    const [disc, label] = button.children
    button.className = `node ${node.role} ${termColour(node.term)} ` + classes({
      left: position.x < 49,
      actor: node.id === frame.actor,
      evidence: frame.properties.some(property => property.nodes.includes(node.id)),
    })
    button.ariaPressed = node.id === selected
    Object.assign(button.style, asStyle(position))
    drawTimer(frame, node, button)
    setText(disc.lastChild, `term ${node.term}`)
    setText(label.firstChild, node.role.replace('_', '-'))
    setText(label.children[1], describeVote(node))
  })
}

/** Return an arrow towards the receiver, a short name, and the entry indexes. */
function createLabel(message, from, to) {
  const { width, height } = byId('stage').getBoundingClientRect()
  const arrow = create('i', { className: 'arrow' })
  arrow.style.rotate = `${Math.atan2((to.y - from.y) * height, (to.x - from.x) * width)}rad`
  const result = message.ok ? 'yes' : 'no'
  const name = message.ok === null ? SHORT_NAMES[message.kind] ?? message.kind : result
  const label = [arrow, create('span', {}, name)]
  const first = message.entries[0]
  const last = message.entries.at(-1)
  if (!first) return label
  const indexes = first === last ? `#${first.index}` : `#${first.index}–${last.index}`
  return [...label, create('b', { className: termColour(last.term) }, indexes)]
}

/** Animate this step's message to its receiver, then new messages onto their links, for `duration` ms each. */
export function drawMessages(frame, selected, select, duration) {
  const messages = [...frame.messages, frame.message].filter(Boolean).sort((a, b) => a.id - b.id)
  const hasArrived = message => message === frame.message && !frame.lost
  const make = message => create('button', { onclick: () => select(message.id) })
  renderList(byId('messages'), messages, message => message.id, make, (button, message) => {
    const from = nodePosition(frame, message.sender)
    const to = nodePosition(frame, message.receiver)
    // In each direction, the oldest message is closest to its receiver.
    const onLink = messages.filter(other => !hasArrived(other) && isOnLink(other, message.sender, message.receiver))
    const newer = onLink.filter(other => other.sender === message.sender && other.id > message.id)
    const fraction = hasArrived(message) ? 1 : 0.22 + 0.56 * (newer.length + 0.5) / onLink.length
    button.className = 'message ' + classes({
      reply: message.ok !== null,
      rejection: message.ok === false,
      crowded: onLink.length + message.entries.length > 2 || (frame.nodes.length > 5 && message.entries.length > 0),
      arrived: hasArrived(message),
      lost: message === frame.message && frame.lost,
    })
    button.title = button.ariaLabel = messageTitle(message)
    button.ariaPressed = message.id === selected
    button.replaceChildren(...createLabel(message, from, to))

    const { left, top } = button.style
    Object.assign(button.style, asStyle(interpolate(from, to, fraction)))
    if (reducedMotion.matches || (left === button.style.left && top === button.style.top)) return
    const start = left ? { left, top } : asStyle(from)
    const delay = left || hasArrived(message) ? 0 : duration
    button.animate({ ...start, scale: left ? 1 : 0, visibility: 'visible', offset: 0 },
      { duration, delay, easing: 'ease-in-out', fill: 'backwards' })
  })
}
