/**
 * All attempts, as columns of numbers: as objects, 100,000 of them would need ten times the memory. A "row" is the
 * position of an attempt in the columns.
 */

/** How an attempt is drawn. A higher number must not be hidden by a lower one that shares its pixel. */
export const Category = { CANCELLED: 1, SUCCEEDED: 2, RUNNING: 3, LOST: 4, FAILED: 5 }

const CATEGORIES = {
  running: Category.RUNNING,
  succeeded: Category.SUCCEEDED,
  failed: Category.FAILED,
  timed_out: Category.FAILED,
  cancelled: Category.CANCELLED,
  withdrawn: Category.CANCELLED,
}
const OUTCOME_LABELS = { lost: 'lost with its node', out_of_memory: 'node ran out of memory', crashed: 'slot crashed' }

const COLUMN_TYPES = {
  task: Float64Array, attempt: Uint32Array, node: Uint32Array, slot: Uint32Array, started: Float64Array,
  ended: Float64Array, outcome: Uint8Array, job: Float64Array, index: Float64Array, name: Uint32Array,
}

export class AttemptTable {
  /**
   * @param columns the names of the values in a row of the server, in their order
   * @param outcomes the names of the outcomes; an attempt has the position of its outcome
   */
  constructor(columns = Object.keys(COLUMN_TYPES), outcomes = ['running'], texts = []) {
    this.count = 0
    this.texts = texts
    /** The rows of each slot, by start. Two attempts never overlap on one slot. */
    this.lanes = new Map()
    this.failures = []
    this.titles = new Map() // of the latest tasks, by their numbers
    this.labels = new Map() // the values of those that have any
    this.latest = new Map() // the row of the latest attempt of each task
    this.firstStart = Infinity // when the first attempt started
    this.columns = columns
    this.outcomes = outcomes
    this.categories = Uint8Array.from(outcomes, outcome => CATEGORIES[outcome] ?? Category.LOST)
    this.rows = new Map()
    this.resize(1024)
  }

  resize(capacity) {
    for (const name of this.columns) {
      const column = new COLUMN_TYPES[name](capacity)
      if (this[name]) column.set(this[name])
      this[name] = column
    }
    this.capacity = capacity
  }

  /** Add an attempt, or take over its new values. */
  upsert(values) {
    const key = values[0] * 4096 + values[1]
    let row = this.rows.get(key)
    const isNew = row === undefined
    if (isNew) {
      if (this.count === this.capacity) this.resize(this.capacity * 2)
      row = this.count++
      this.rows.set(key, row)
    }
    const hadFailed = !isNew && this.category(row) === Category.FAILED
    this.columns.forEach((name, position) => { this[name][row] = values[position] })
    if (isNew) this.#addToLane(row)
    if (this.category(row) === Category.FAILED && !hadFailed) this.failures.push(row)
    this.firstStart = Math.min(this.firstStart, this.started[row])
  }

  #addToLane(row) {
    const previous = this.latest.get(this.task[row])
    if (previous === undefined || this.attempt[previous] < this.attempt[row]) this.latest.set(this.task[row], row)
    const key = laneKey(this.nodeName(row), this.slot[row])
    if (!this.lanes.has(key)) this.lanes.set(key, [])
    const lane = this.lanes.get(key)
    let position = lane.length // nearly always the end
    while (position && this.started[lane[position - 1]] > this.started[row]) position--
    lane.splice(position, 0, row)
  }

  category(row) { return this.categories[this.outcome[row]] }
  isRunning(row) { return this.ended[row] === 0 }
  nodeName(row) { return this.texts[this.node[row]] }
  /** Return when an attempt ended, or the present if it still runs. */
  endTime(row, now) { return this.ended[row] || now }
  title(row) {
    const name = this.texts[this.name[row]]
    return this.titles.get(this.task[row]) ?? (this.index[row] < 0 ? name : `${name}[${this.index[row]}]`)
  }
  outcomeLabel(row) {
    const outcome = this.outcomes[this.outcome[row]]
    return OUTCOME_LABELS[outcome] ?? outcome.replaceAll('_', ' ')
  }

  /** Return the rows that run now. */
  running() {
    return [...this.lanes.values()].map(lane => lane.at(-1)).filter(row => this.isRunning(row))
  }

  /** Return the rows of a task, the first attempt first. */
  rowsForTask(taskId) {
    const rows = []
    for (let row = 0; row < this.count; row++) if (this.task[row] === taskId) rows.push(row)
    return rows.sort((a, b) => this.attempt[a] - this.attempt[b])
  }

  /** Return the numbers of the tasks of a job that have succeeded. */
  succeededTasks(job) {
    const taskIds = []
    for (let row = 0; row < this.count; row++) {
      if (this.job[row] === job && this.category(row) === Category.SUCCEEDED) taskIds.push(this.task[row])
    }
    return taskIds
  }

  /** Return when the last attempt ended; 0 if there is none. */
  lastEnd() {
    return Math.max(0, ...[...this.lanes.values()].map(lane => this.ended[lane.at(-1)]))
  }

  /** Return how many attempts ended in this time, with a result or an error. */
  countFinished(from, to) {
    let count = 0
    for (const lane of this.lanes.values()) {
      for (let position = lane.length; position--;) {
        const row = lane[position]
        const isResult = this.category(row) === Category.SUCCEEDED || this.category(row) === Category.FAILED
        if (isResult && this.ended[row] >= from && this.ended[row] < to) count++
        if (this.ended[row] && this.ended[row] < from) break
      }
    }
    return count
  }
}

/** Return which of the four colours the succeeded tasks of a job have. */
export const jobColour = job => Math.max(0, job - 1) % 4

export const laneKey = (node, slot) => `${node} ${slot}`
