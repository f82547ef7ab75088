/** The Raft panel: each node's log tail, and buttons for fault injection and recovery. */

import { runAction } from './actions.js'
import { post } from './connection.js'
import { byId, create, renderList, setText } from './dom.js'
import { formatCount, formatTime, joinNames } from './format.js'

const BLOCK_WIDTH = 14 // pixels per entry, including the gap
const LABEL_INTERVAL = 10
const CONTEXT_ENTRIES = 2 // shown on each side of an unavailable node's uncommitted entries
const PIN_MS = 30_000 // how long that range stays visible after the node returns
const STARTUP_MS = 5_000
const RECENT_MS = 600_000 // older faults and elections do not expand the panel

export class RaftPanel {
  /** @param onToggle called when the panel is expanded or collapsed */
  constructor(cluster, onToggle) {
    this.cluster = cluster
    this.userExpanded = null // null until the user toggles the panel
    byId('raft-toggle').onclick = () => {
      this.userExpanded = byId('columns').classList.contains('collapsed')
      onToggle()
    }
    this.indexes = [] // the visible log indexes; null marks a gap
    this.pinnedRange = { from: 0, to: 0, until: 0 } // the unavailable nodes' log tails
    byId('logs').addEventListener('pointerover', event => this.#setTooltip(event.target))
    addEventListener('resize', () => this.render())
  }

  render() {
    const { logs } = this.cluster
    renderList(byId('faults'), listFaultActions(this.cluster), fault => fault.action, () => create('button'), (button, { action, names, text }) => {
      setText(button, text)
      button.onclick = () => runAction(button, async () => {
        for (const name of names) await post(`/nodes/${name}/${action}`)
        return [`${text}: done.`]
      })
    })
    this.autoExpanded ||= this.cluster.isSlow || this.#hasRecentFault()
    const isOpen = this.userExpanded ?? this.autoExpanded
    byId('columns').classList.toggle('collapsed', !isOpen)
    setText(byId('raft-toggle'), isOpen ? 'Hide' : 'Show')
    byId('raft-toggle').ariaExpanded = isOpen
    setText(byId('raft-line'), isOpen || !this.cluster.leader ? '' : `${this.cluster.leader} is the leader`)
    if (!isOpen) return
    this.indexes = this.#selectIndexes()
    renderList(byId('logs'), logs, log => log.node,
      () => create('tr', {}, create('th'), create('td', {}, create('div', { className: 'blocks', role: 'img' })), create('td')),
      (row, log) => this.#updateRow(row, log))
    const gap = this.indexes.indexOf(null)
    const isNumbered = (index, column) => (column < gap ? column === 0 : index !== null && index % LABEL_INTERVAL === 0)
    renderBlocks(byId('log-numbers'), this.indexes, (block, index, column) => setText(block, isNumbered(index, column) ? formatCount(index) : ''))
  }

  /** Return whether there is a current or recent fault, or a recent leader change. */
  #hasRecentFault() {
    const { cluster } = this
    const isRecent = time => !time || cluster.now() - time < RECENT_MS
    // Ignore leader changes during startup, which can happen without a fault.
    const changes = cluster.leaderships.slice(1).filter(tenure => tenure.start > cluster.leaderships[0].start + STARTUP_MS)
    // If every node is unreachable, the fault may be the dashboard's own, such as one slow poll.
    const states = cluster.logs.map(log => cluster.faultState(log.node))
    return (states.some(Boolean) && states.some(state => state !== 'unreachable')) || cluster.absences.some(absence => isRecent(absence.end)) ||
      changes.some(tenure => isRecent(tenure.start))
  }

  /**
   * Return the log indexes to display: the newest ones, preceded by an unavailable node's tail if that has scrolled out
   * of view. It may contain entries that the other nodes have overwritten.
   */
  #selectIndexes() {
    const { logs } = this.cluster
    const size = Math.floor(byId('log-numbers').clientWidth / BLOCK_WIDTH)
    const last = Math.max(0, ...logs.map(log => log.last_index))
    const unavailable = logs.filter(log => log.last_index && (log.last_contact_at_ms || this.cluster.faultState(log.node)))
    const now = this.cluster.now()
    if (unavailable.length) {
      const from = Math.max(1, Math.min(...unavailable.map(log => log.commit_index)) + 1 - CONTEXT_ENTRIES)
      const to = Math.max(...unavailable.map(log => log.last_index)) + CONTEXT_ENTRIES
      this.pinnedRange = { from, to: Math.min(to, from + size / 2), until: now + PIN_MS }
    }
    const isHidden = this.pinnedRange.until > now && this.pinnedRange.from <= last - size
    const pinned = isHidden ? [...range(this.pinnedRange.from, this.pinnedRange.to), null] : []
    return [...pinned, ...range(Math.max(1, last - size + pinned.length + 1), last)]
  }

  #updateRow(row, log) {
    const { cluster } = this
    const [name, { firstChild: blocks }, note] = row.cells
    const isLeader = log.node === cluster.leader
    const uncommitted = log.last_index - log.commit_index
    setText(name, log.node)
    name.className = isLeader ? 'leader' : ''
    renderBlocks(blocks, this.indexes, (block, index) => {
      const term = this.#termAt(log, index)
      const className = index === null ? 'gap' : term ? `term-${cluster.termColour(term)} ${index > log.commit_index ? 'open' : 'committed'}` : 'none'
      if (block.className !== className) block.className = className
    })
    blocks.ariaLabel = `The log ends at index ${log.last_index}; ${uncommitted ? `${uncommitted} not committed` : 'all are committed'}.`
    const fault = cluster.faultState(log.node)
    // A new leader has no last contact with its predecessor, but the Raft events may record the exit.
    const downtime = fault && cluster.absences.find(absence => absence.node === log.node && absence.cause === 'down' && !absence.end)
    const since = log.last_contact_at_ms ?? downtime?.start
    const status = since ? `${fault || 'unreachable'} since ${formatTime(since)}` : fault
    setText(note, status ? status + (uncommitted && !since ? `, ${formatCount(uncommitted)} not committed` : '') : isLeader ? 'leader' : '')
    note.className = status ? 'danger' : 'muted'
  }

  /** Return an entry's term; undefined or 0 if the entry is missing or its term is unknown. */
  #termAt(log, index) {
    const isBeforeTail = index <= log.last_index - log.terms.length && index <= log.commit_index
    return isBeforeTail ? this.cluster.committedTerm(index) : log.terms[log.terms.length - 1 - log.last_index + index]
  }

  /** Set the hovered entry's tooltip. */
  #setTooltip(block) {
    if (block.tagName !== 'I') return
    const log = this.cluster.logs.find(log => log.node === block.closest('tr').dataset.key)
    const index = this.indexes[[...block.parentNode.children].indexOf(block)]
    const term = index && this.#termAt(log, index)
    block.title = term ? `Entry ${formatCount(index)}, term ${term}${index > log.commit_index ? ', not committed' : ''}` : ''
  }
}

const range = (from, to) => Array.from({ length: Math.max(0, Math.floor(to) - from + 1) }, (_, position) => from + position)

/** Render one block per log index. */
function renderBlocks(parent, indexes, fill) {
  while (parent.children.length < indexes.length) parent.append(create('i'))
  while (parent.children.length > indexes.length) parent.lastChild.remove()
  indexes.forEach((index, column) => fill(parent.children[column], index, column))
}

/** Return recovery actions or, if the cluster is healthy, faults to inject into the leader. */
function listFaultActions(cluster) {
  const { leader, nodes, nodeActions } = cluster
  const nodesInState = states => nodes.filter(node => states.includes(node.state)).map(node => node.name)
  const [down, frozen, partitioned] = [['down', 'stopped'], ['frozen'], ['partitioned']].map(nodesInState)
  const repairs = [
    { action: 'start', names: down, text: `Start ${joinNames(down)}` },
    { action: 'thaw', names: frozen, text: `Thaw ${joinNames(frozen)}` },
    { action: 'heal', names: partitioned, text: 'Heal partition' },
  ].filter(repair => repair.names.length)
  const faultLabels = { kill: 'Kill', freeze: 'Freeze', isolate: 'Isolate' }
  const actions = repairs.length || !leader ? repairs
    : Object.entries(faultLabels).map(([action, verb]) => ({ action, names: [leader], text: `${verb} ${leader}` }))
  return actions.filter(fault => nodeActions.includes(fault.action))
}
