/** The list of tasks and the reasons of their failures. The cluster filters them. */

import { attempt, cancel, confirmed, retry } from './actions.js'
import { findTasks, get, isLive } from './connection.js'
import { clickableRow, create, find, go, showList, showMoreButton, write } from './elements.js'
import { Refresher } from './refresher.js'
import { count, duration, list, tasks } from './words.js'

const FIRST_ROWS = 25
const FEW_REASONS = 3
const SHORT_TITLE = 24 // characters
const TYPING_MS = 200
const MARKS = { failed: '✕', running: '▸', waiting: '·', scheduled: '◷', succeeded: '✓', cancelled: '–' }
const VERBS = { failed: 'Retry', running: 'Cancel', pending: 'Cancel' }

export class Tasks {
  constructor(cluster) {
    Object.assign(this, { cluster, job: 0, limit: FIRST_ROWS, found: null, failures: null, problem: '' })
    this.refresher = new Refresher(signal => this.#load(signal), error => this.#take(null, error.message))
    // Grouping failures can take seconds on a busy cluster. The list must not wait for that.
    this.reasonsRefresher = new Refresher(signal => this.#loadReasons(signal), error => {
      this.failures = { problem: ` The reasons of failures are missing: ${error.message}` }
      this.show()
    })
    this.showsAllReasons = false
    find('more-reasons').onclick = () => {
      this.showsAllReasons = !this.showsAllReasons
      this.show()
    }
    let typing = 0
    for (const id of ['state', 'owner', 'words']) {
      find(id).addEventListener('input', () => {
        clearTimeout(typing)
        find('tasks').ariaBusy = true
        typing = setTimeout(() => this.#search(), id === 'state' ? 0 : TYPING_MS)
      })
    }
    find('owner').hidden = !isLive
    find('more').onclick = () => this.#search(this.limit * 4)
    find('job-filter').onclick = () => go()
    find('act-on-all').onclick = () => attempt(find('act-on-all'), () => this.#actOnAll())
  }

  /** List only the tasks of the job with this number; 0 for all. */
  chooseJob(number) {
    this.job = number
    this.#search()
  }

  /** Note that the cluster has changed. See `Refresher.expire`. */
  expire(isUrgent) {
    if (!this.cluster.state) return
    this.refresher.expire(isUrgent)
    this.reasonsRefresher.expire(isUrgent)
  }

  #search(limit = FIRST_ROWS) {
    this.limit = limit
    find('tasks').ariaBusy = true
    this.expire(true)
  }

  #filter() {
    const words = find('words').value.trim()
    const kind = /^([tj])[1-9]\d*$/.exec(words)?.[1]
    return {
      state: find('state').value,
      owner: find('owner').value.trim(),
      job: kind === 'j' ? words : this.job ? `j${this.job}` : '',
      ids: kind === 't' ? words : '',
      search: kind ? '' : words,
    }
  }

  async #load(signal) {
    const filter = this.#filter()
    const asked = this.cluster.now()
    const found = await findTasks(this.cluster, { ...filter, limit: this.limit }, signal)
    this.#take({ ...found, filter, asked }, '')
  }

  async #loadReasons(signal) {
    const filter = this.#filter()
    const { failed } = this.cluster.state
    const key = JSON.stringify([filter, failed]) // the groups change only with these
    if (!isLive || !failed || !['', 'failed'].includes(filter.state)) this.failures = null
    else if (this.failures?.key !== key) this.failures = { key, filter: JSON.stringify(filter), ...await get('/failures', filter, signal) }
    this.show()
  }

  #take(found, problem) {
    Object.assign(this, { found, problem })
    find('tasks').ariaBusy = Boolean(found) && JSON.stringify(found.filter) !== JSON.stringify(this.#filter())
    this.show()
  }

  show() {
    const { tasks: rows = [], more = false, filter = {}, asked } = this.found ?? {}
    const hasOwners = new Set(rows.map(task => task.owner)).size > 1
    showList(find('task-rows'), rows, task => task.number,
      ({ number }) => clickableRow(5, () => go(`t${number}`)), (row, task) => this.#fill(row, this.cluster.upToDate(task, asked), hasOwners))
    this.#showReasons(filter, rows.length)
    const none = Object.values(filter).some(Boolean) ? 'No task matches.' : 'No tasks yet.'
    const note = !this.found ? this.problem || 'Loading…' : rows.length ? `${more ? 'The first ' : ''}${tasks(rows.length)}.` : none
    write(find('list-note'), note + (this.failures?.problem ?? ''))
    find('more').hidden = !more
    find('job-filter').hidden = !this.job
    write(find('job-filter'), `j${this.job} ✕`)
    find('act-on-all').hidden = !this.cluster.maySubmit || !VERBS[filter.state] || !rows.length
    write(find('act-on-all'), `${VERBS[filter.state]} all`)
  }

  #showReasons(filter, rowCount) {
    const { groups = [], more } = rowCount > 1 && this.failures?.filter === JSON.stringify(filter) ? this.failures : {}
    const shown = this.showsAllReasons ? groups : groups.slice(0, FEW_REASONS)
    showMoreButton(find('more-reasons'), groups.length - FEW_REASONS, 'reason', this.showsAllReasons)
    find('reason-rows').classList.toggle('few', !this.showsAllReasons)
    showList(find('reason-rows'), shown, group => group.reason, ({ reason }) => clickableRow(2, () => {
      find('state').value = 'failed'
      if (reason) find('words').value = reason.replaceAll('…', '*')
      this.#search()
    }), ({ cells: [number, text] }, group) => {
      write(number, `${count(group.count)}${more ? '+' : ''} ×`)
      text.title = group.example || 'no reason is shown'
      write(text.firstChild ?? text.appendChild(create('p')), text.title)
      number.className = text.className = 'bad'
    })
  }

  #fill(row, task, hasOwners) {
    const now = this.cluster.now()
    const state = task.state === 'pending' ? 'waiting' : task.state
    const isSilent = state === 'running' && this.cluster.absence(task.node, now)
    const reason = state !== 'succeeded' && task.reason
    const word = isSilent ? '↻ node is silent'
      : `${MARKS[state]} ${reason && state === 'failed' ? reason : `${task.paused ? 'paused' : state}${task.note ? ` ${task.note}` : ''}${reason ? `: ${reason}` : ''}`}`
    const texts = [
      `t${task.number}`,
      // A long command line is cut off, so its values come first.
      task.label && task.title.length > SHORT_TITLE && !task.title.startsWith(`${task.label}: `)
        ? `${task.label} · ${task.title.replace(` ${task.label}`, '')}` : task.title,
      `${word}${task.attempt > 1 ? `, attempt ${task.attempt}` : ''}${task.retried ? ` (retried as ${task.retried})` : ''}`,
      [hasOwners && task.owner, task.node].filter(Boolean).join(', '),
      task.started ? duration(task.until - task.started) : '',
    ]
    texts.forEach((text, column) => {
      const cell = row.cells[column]
      write(cell, text)
      cell.title = text
      cell.className = column === 1 ? '' : column === 2 && state === 'failed' && !task.retried ? 'bad' : 'soft'
    })
  }

  /** Cancel or retry all tasks that match the filter, also those below the last row. */
  async #actOnAll() {
    const { filter } = this.found
    const verb = VERBS[filter.state]
    const { ids, jobs, count: total } = await get('/selection', filter)
    if (!total) return [`There is no such task that you can ${verb.toLowerCase()}${verb === 'Retry' ? ' and have not retried' : ''}.`]
    const state = filter.state === 'pending' ? 'waiting' : filter.state
    const whole = jobs.length ? ` This stops ${list(jobs)} as a whole, with the tasks that run.` : ''
    if (!await confirmed(`${verb} all ${state} tasks that match the filter?${whole}`, `${verb} ${tasks(total)}`)) return null
    return verb === 'Retry' ? retry(ids.reverse()) : cancel([...jobs, ...ids])
  }
}
