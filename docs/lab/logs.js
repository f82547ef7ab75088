/** Draws one row per server: its log, the leader's nextIndex and matchIndex for it, and its state worker. */

import { byId, create } from './dashboard/dom.js'

const MIN_COLUMNS = 4
const WIDE_COLUMNS = 6 // longer logs show only each entry's term
const TERM_COLOURS = 8 // defined in style.css

export const termColour = term => term ? `term-${(term - 1) % TERM_COLOURS}` : ''
export const classes = conditions => Object.keys(conditions).filter(name => conditions[name]).join(' ')

/** Return the leader with the highest term. A partitioned leader may not know that it has been deposed. */
export function newestLeader(frame) {
  return frame.nodes.filter(node => node.role === 'leader').sort((a, b) => b.term - a.term)[0]
}

const row = (tag, texts) => create('tr', {}, ...texts.map(text => create(tag, { title: text }, text)))

function entryBox(frame, node, { index, term, text }) {
  const committed = index <= node.commit
  const evidence = frame.properties.some(({ entries }) => entries.some(id => id[0] === index && id[1] === term))
  const className = `entry ${termColour(term)} ${classes({ committed, evidence })}`
  const title = `${text} on S${node.id}: index ${index}, term ${term}${committed ? ', committed' : ''}`
  return create('div', { className, title }, create('b', {}, term), create('span', {}, text.replace(' ', '\n')))
}

function logRow(frame, node, leader, indexes) {
  const cells = indexes.slice(node.snapshot).map((index, position) => {
    const entry = node.log[position]
    const className = classes({ matched: index === leader?.match[node.id] })
    return create('td', { className }, entry ? entryBox(frame, node, entry) : create('div', { className: 'empty' }))
  })
  if (node.snapshot) {
    const box = create('div', { className: 'entry committed' }, 'snapshot')
    cells.unshift(create('td', { colSpan: node.snapshot }, box))
  }
  const name = create('th', { className: termColour(node.term) }, create('div', {}, `S${node.id}`))
  return create('tr', { className: node.role }, name, ...cells)
}

function tablesRow(node, leader) {
  const executing = Object.entries(node.executing).map(([task, worker]) => `${task}:${worker}`)
  const indexes = [leader?.next[node.id] ?? '', leader?.match[node.id] ?? '']
  return row('td', [...indexes, executing.join(' ') || '–', node.free.join(' ') || '–'])
}

/** Draw the logs. nextIndex and matchIndex come from the selected server if it is a leader, else the newest one. */
export function drawLogs(frame, selected) {
  const leader = selected.role === 'leader' ? selected : newestLeader(frame)
  const length = Math.max(MIN_COLUMNS, ...frame.nodes.map(node => node.snapshot + node.log.length))
  const indexes = Array.from({ length }, (_, position) => position + 1)
  const logs = byId('logs')
  const width = logs.offsetWidth
  const previous = new Set([...logs.querySelectorAll('.entry')].map(box => box.title))
  logs.className = classes({ short: length === MIN_COLUMNS, long: length > WIDE_COLUMNS })
  logs.style.setProperty('--columns', length)
  const rows = frame.nodes.map(node => logRow(frame, node, leader, indexes))
  logs.replaceChildren(row('th', ['index', ...indexes.map(index => `#${index}`)]), ...rows)
  for (const box of logs.querySelectorAll('.entry')) box.classList.toggle('changed', !previous.has(box.title))
  if (logs.offsetWidth > width) byId('log-window').scrollLeft = logs.offsetWidth
  const head = row('th', ['nextIndex', 'matchIndex', 'Executing', 'Free Nodes'])
  byId('tables').replaceChildren(head, ...frame.nodes.map(node => tablesRow(node, leader)))
}
