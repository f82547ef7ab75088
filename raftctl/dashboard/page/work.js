/** The lists of jobs and tasks. */

import { Look } from './attempts.js'
import { act } from './connection.js'
import { clickableRow, create, find, showList, write } from './elements.js'
import { duration, count } from './words.js'

const SHOWN_JOBS = 8
const SHOWN_TASKS = 10
const MARKS = { failed: '✕', running: '▸', waiting: '·', succeeded: '✓', cancelled: '–', lost: '↻' }
const STATES = {
  [Look.CANCELLED]: 'cancelled', [Look.SUCCEEDED]: 'succeeded', [Look.RUNNING]: 'running', [Look.LOST]: 'lost',
  [Look.FAILED]: 'failed',
}

export class Work {
  /**
   * @param openTask called with the number of a task that was clicked
   * @param chooseJob called with the chosen job; undefined if none is chosen
   * @param attempt carries out a request, and shows its error
   */
  constructor(cluster, { openTask, chooseJob, attempt }) {
    Object.assign(this, { cluster, openTask, chooseJob, attempt })
    this.job = 0
    for (const id of ['state', 'words']) find(id).addEventListener('input', () => this.show())
    find('act-on-all').onclick = () => this.#actOnAll()
  }

  show() {
    if (!this.cluster.state) return
    showList(find('job-rows'), this.cluster.state.jobs.slice(0, SHOWN_JOBS), job => job.id,
      () => this.#jobRow(), (row, job) => this.#fillJob(row, job))
    const { tasks, total } = this.#chosenTasks()
    showList(find('task-rows'), tasks.slice(0, SHOWN_TASKS), task => task.number,
      ({ number }) => clickableRow(4, () => this.openTask(number)), fillTask)
    this.#showActOnAll(total)
  }

  // --- jobs ---

  #jobRow() {
    const row = clickableRow(3, event => {
      if (event.target.tagName === 'BUTTON') return
      const id = Number(row.dataset.key)
      this.job = this.job === id ? 0 : id
      this.chooseJob(this.cluster.state.jobs.find(job => job.id === this.job))
      this.show()
    })
    const [, progress, action] = row.cells
    const parts = ['succeeded', 'failed', 'cancelled', 'running'].map(state => create('i', { className: state }))
    progress.append(create('div', { className: 'progress' }, create('div', {}, ...parts),
      create('span', {}, create('b', { className: 'bad' }), create('span', { className: 'soft' }))))
    const button = create('button', {
      onclick: () => this.attempt(button, () => act(button.dataset.path, [`j${row.dataset.key}`])),
    })
    action.append(button)
    return row
  }

  #fillJob(row, job) {
    const [title, progress, action] = row.cells
    const [bar, text] = progress.firstChild.children
    const ended = job.succeeded + job.failed + job.cancelled
    const isOpen = ended < job.total
    row.ariaSelected = this.job === job.id
    write(title, `${job.title} j${job.id}`)
    for (const part of bar.children) part.style.width = `${100 * job[part.className] / job.total}%`
    const left = isOpen && ended ? `, ${duration((this.cluster.now() - job.submitted) / ended * (job.total - ended))} left` : ''
    const time = job.finished ? ` in ${duration(job.finished - job.submitted)}` : ''
    write(text.firstChild, job.failed ? `${count(job.failed)} failed, ` : '')
    write(text.lastChild, isOpen ? `${count(ended)} of ${count(job.total)}${left}` : `${count(job.total)}${time}`)
    const button = action.firstChild
    button.dataset.path = isOpen ? '/cancel' : '/retry'
    button.hidden = !this.cluster.mayChange(job.owner) || (!isOpen && !job.failed)
    write(button, isOpen ? 'Cancel' : `Retry ${job.failed}`)
    button.ariaLabel = `${button.textContent} ${job.title} j${job.id}`
  }

  // --- tasks ---

  /** Return the first tasks that match the filter, and how many there are. */
  #chosenTasks() {
    const state = find('state').value
    const words = find('words').value.toLowerCase()
    const all = [...this.#tasks(state)]
    const seen = new Set()
    const tasks = all.filter(task => {
      const isNew = !seen.has(task.number)
      seen.add(task.number)
      const isFound = `${task.title} ${task.name ?? ''}`.toLowerCase().includes(words)
      return isNew && isFound && (!state || task.state === state)
    })
    return { tasks, total: tasks.length }
  }

  /** Yield tasks, the most interesting ones first: failed, running, waiting, and then those that ended last. */
  * #tasks(state) {
    const { attempts, reasons, state: { waiting } } = this.cluster
    const isMine = row => !this.job || attempts.job[row] === this.job
    const latest = row => attempts.latest.get(attempts.task[row]) === row
    // A task whose last attempt has failed may still wait for its next one. Only a task that has ended has a reason.
    const hasEnded = row => state !== 'failed' || reasons.has(attempts.task[row])
    const failures = attempts.failures.filter(row => latest(row) && isMine(row) && hasEnded(row)).reverse()
    for (const row of state === 'failed' ? failures : failures.slice(0, SHOWN_TASKS / 2)) yield this.#task(row)
    for (const row of attempts.running().filter(isMine)) yield this.#task(row)
    if (!this.job) for (const { task, title } of waiting) yield { number: task, title, state: 'waiting', word: 'waiting', node: '', time: '' }
    for (let row = attempts.count, found = 0; row-- && found < 1_000;) {
      if (!latest(row) || !isMine(row) || !hasEnded(row) || (state && STATES[attempts.look(row)] !== state)) continue
      found++
      yield this.#task(row)
    }
  }

  #task(row) {
    const { attempts } = this.cluster
    const number = attempts.task[row]
    const now = this.cluster.now()
    const isSilent = attempts.isRunning(row) && this.cluster.absence(attempts.nodeOf(row), now)
    const state = isSilent ? 'lost' : STATES[attempts.look(row)]
    const reason = state === 'failed' && this.cluster.reasons.get(number)
    const again = attempts.attempt[row] > 1 ? `, attempt ${attempts.attempt[row]}` : ''
    return {
      number,
      state,
      title: attempts.title(row),
      name: attempts.texts[attempts.name[row]], // its kind if it has no name
      word: (isSilent ? 'node is silent' : reason || attempts.word(row)) + again,
      node: attempts.nodeOf(row),
      time: duration(attempts.endOf(row, now) - attempts.started[row]),
    }
  }

  // --- many tasks at once ---

  #showActOnAll(total) {
    const state = find('state').value
    const button = find('act-on-all')
    const verb = { failed: 'Retry', running: 'Cancel', waiting: 'Cancel' }[state]
    button.hidden = !this.cluster.isOperator || !verb || !total // the list does not know the owners
    write(button, `${verb} ${total === 1 ? 'this one' : `these ${count(total)}`}`)
  }

  #actOnAll() {
    const path = find('state').value === 'failed' ? '/retry' : '/cancel'
    const ids = this.#chosenTasks().tasks.map(task => `t${task.number}`)
    this.attempt(find('act-on-all'), () => act(path, ids))
  }
}

function fillTask(row, task) {
  const [title, word, node, time] = row.cells
  write(title, task.title)
  title.title = task.title
  write(word, `${MARKS[task.state]} ${task.word}`)
  word.className = task.state === 'failed' ? 'bad' : 'soft'
  word.title = task.word
  write(node, task.node)
  write(time, task.time)
  node.className = time.className = 'soft'
}
