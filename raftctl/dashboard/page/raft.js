/** The logs of all nodes, and the buttons that break and repair nodes and their connections. */

import { attempt } from './actions.js'
import { act } from './connection.js'
import { create, find, showList, write } from './elements.js'
import { clock, count, list } from './words.js'

const BLOCK = 14 // pixels from one entry to the next
const NUMBERED = 10 // every tenth entry has its number
const AROUND = 2 // entries that are shown before and after those that are not committed
const KEPT_MS = 30_000 // how long the end of such a log stays visible after the node is back
const START_MS = 5_000
const RECENT_MS = 600_000 // earlier faults and elections do not unfold the panel

export class Raft {
  /** @param changed called when the panel was folded or unfolded */
  constructor(cluster, changed) {
    this.cluster = cluster
    this.choice = null // whether the user has unfolded the panel; null if the user has not chosen
    find('fold').onclick = () => {
      this.choice = find('columns').classList.contains('folded')
      changed()
    }
    this.indexes = [] // the entries that are shown; null is a gap
    this.ended = { from: 0, to: 0, until: 0 } // where the log of an absent node ends
    find('logs').addEventListener('pointerover', event => this.#describe(event.target))
    addEventListener('resize', () => this.show())
  }

  show() {
    const { logs } = this.cluster
    showList(find('faults'), faults(this.cluster), fault => fault.action, () => create('button'), (button, { action, names, text }) => {
      write(button, text)
      button.onclick = () => attempt(button, async () => {
        for (const name of names) await act(`/nodes/${name}/${action}`)
        return [`${text}: done.`]
      })
    })
    this.isNeeded ||= this.cluster.isSlow || this.#hasNews()
    const isOpen = this.choice ?? this.isNeeded
    find('columns').classList.toggle('folded', !isOpen)
    write(find('fold'), isOpen ? 'Hide' : 'Show')
    find('fold').ariaExpanded = isOpen
    write(find('raft-line'), isOpen || !this.cluster.leader ? '' : `${this.cluster.leader} leads`)
    if (!isOpen) return
    this.indexes = this.#chooseIndexes()
    showList(find('logs'), logs, log => log.node,
      () => create('tr', {}, create('th'), create('td', {}, create('div', { className: 'blocks', role: 'img' })), create('td')),
      (row, log) => this.#fillRow(row, log))
    const gap = this.indexes.indexOf(null)
    const isNumbered = (index, column) => (column < gap ? column === 0 : index !== null && index % NUMBERED === 0)
    showBlocks(find('log-numbers'), this.indexes, (block, index, column) => write(block, isNumbered(index, column) ? count(index) : ''))
  }

  /** Return whether a member is away, or was recently, or whether the leader has changed. */
  #hasNews() {
    const { cluster } = this
    const isRecent = time => !time || cluster.now() - time < RECENT_MS
    // While a new cluster starts, its first leader can be replaced without any fault.
    const changes = cluster.leaderships.slice(1).filter(one => one.start > cluster.leaderships[0].start + START_MS)
    return cluster.logs.some(log => cluster.trouble(log.node)) || cluster.absences.some(one => isRecent(one.end)) ||
      changes.some(one => isRecent(one.start))
  }

  /**
   * Return the last entries. Meanwhile, the log of an absent node may have ended long before them. So this place is
   * shown, too, at the left: there, the node can have entries that the others have replaced.
   */
  #chooseIndexes() {
    const { logs } = this.cluster
    const size = Math.floor(find('log-numbers').clientWidth / BLOCK)
    const last = Math.max(0, ...logs.map(log => log.last_index))
    const absent = logs.filter(log => log.last_index && (log.known_at_ms || this.cluster.trouble(log.node)))
    const now = this.cluster.now()
    if (absent.length) {
      const from = Math.max(1, Math.min(...absent.map(log => log.commit_index)) + 1 - AROUND)
      const to = Math.max(...absent.map(log => log.last_index)) + AROUND
      this.ended = { from, to: Math.min(to, from + size / 2), until: now + KEPT_MS }
    }
    const isHidden = this.ended.until > now && this.ended.from <= last - size
    const earlier = isHidden ? [...range(this.ended.from, this.ended.to), null] : []
    return [...earlier, ...range(Math.max(1, last - size + earlier.length + 1), last)]
  }

  #fillRow(row, log) {
    const { cluster } = this
    const [name, { firstChild: blocks }, note] = row.cells
    const isLeader = log.node === cluster.leader
    const open = log.last_index - log.commit_index
    write(name, log.node)
    name.className = isLeader ? 'leads' : ''
    showBlocks(blocks, this.indexes, (block, index) => {
      const term = this.#term(log, index)
      const look = index === null ? 'gap' : term ? `term-${cluster.termColour(term)} ${index > log.commit_index ? 'open' : 'committed'}` : 'none'
      if (block.className !== look) block.className = look
    })
    blocks.ariaLabel = `The log ends with entry ${log.last_index}; ${open ? `${open} not committed` : 'all are committed'}.`
    const trouble = cluster.trouble(log.node)
    const why = log.known_at_ms ? `${trouble || 'no answer'} since ${clock(log.known_at_ms)}` : trouble
    write(note, why ? why + (open && !log.known_at_ms ? `, ${count(open)} not committed` : '') : isLeader ? 'leads' : '')
    note.className = why ? 'bad' : 'soft'
  }

  /** Return the term of an entry; undefined or 0 if the log has no such entry, or if its term is not known. */
  #term(log, index) {
    const isOld = index <= log.last_index - log.terms.length && index <= log.commit_index
    return isOld ? this.cluster.committedTerm(index) : log.terms[log.terms.length - 1 - log.last_index + index]
  }

  /** Describe the entry under the pointer. */
  #describe(block) {
    if (block.tagName !== 'I') return
    const log = this.cluster.logs.find(one => one.node === block.closest('tr').dataset.key)
    const index = this.indexes[[...block.parentNode.children].indexOf(block)]
    const term = index && this.#term(log, index)
    block.title = term ? `Entry ${count(index)}, term ${term}${index > log.commit_index ? ', not committed' : ''}` : ''
  }
}

const range = (from, to) => Array.from({ length: Math.max(0, Math.floor(to) - from + 1) }, (_, position) => from + position)

/** Show one block for each entry. */
function showBlocks(parent, indexes, fill) {
  while (parent.children.length < indexes.length) parent.append(create('i'))
  while (parent.children.length > indexes.length) parent.lastChild.remove()
  indexes.forEach((index, column) => fill(parent.children[column], index, column))
}

/** Return what to offer: what repairs the cluster, or faults of the leader if all is well. */
function faults(cluster) {
  const { leader, nodes, nodeActions } = cluster
  const having = state => nodes.map(node => node.name).filter(name => cluster.trouble(name) === state)
  const [down, paused, cutOff] = ['down', 'paused', 'cut off'].map(having)
  const repairs = [
    { action: 'start', names: down, text: `Start ${list(down)}` },
    { action: 'resume', names: paused, text: `Continue ${list(paused)}` },
    { action: 'heal', names: cutOff, text: 'Connect all nodes' },
  ].filter(repair => repair.names.length)
  const breaks = { kill: 'Kill', pause: 'Pause', isolate: 'Cut off' }
  const offered = repairs.length || !leader ? repairs
    : Object.entries(breaks).map(([action, verb]) => ({ action, names: [leader], text: `${verb} ${leader}` }))
  return offered.filter(one => nodeActions.includes(one.action))
}
