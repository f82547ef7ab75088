/**
 * All attempts, as columns of numbers: as objects, 100,000 of them would need ten times the memory. A "row" is the
 * position of an attempt in the columns.
 */

/** How an attempt is drawn. A higher number must not be hidden by a lower one that shares its pixel. */
export const Look = { CANCELLED: 1, SUCCEEDED: 2, RUNNING: 3, LOST: 4, FAILED: 5 }

const LOOKS = {
  running: Look.RUNNING,
  succeeded: Look.SUCCEEDED,
  failed: Look.FAILED,
  timed_out: Look.FAILED,
  cancelled: Look.CANCELLED,
  withdrawn: Look.CANCELLED,
}
const WORDS = { lost: 'lost with its node', out_of_memory: 'node ran out of memory', crashed: 'slot crashed' }

const TYPES = {
  task: Float64Array, attempt: Uint32Array, node: Uint32Array, slot: Uint32Array, started: Float64Array,
  ended: Float64Array, outcome: Uint8Array, job: Float64Array, index: Float64Array, name: Uint32Array,
}

export class Attempts {
  /**
   * @param columns the names of the values in a row of the server, in their order
   * @param outcomes the names of the outcomes; an attempt has the position of its outcome
   */
  constructor(columns = Object.keys(TYPES), outcomes = ['running'], texts = []) {
    this.count = 0
    this.texts = texts
    /** The rows of each slot, by start. Two attempts never overlap on one slot. */
    this.lanes = new Map()
    this.failures = []
    this.titles = new Map() // of the latest tasks, by their numbers
    this.labels = new Map() // the values of those that have any
    this.latest = new Map() // the row of the latest attempt of each task
    this.first = Infinity // when the first attempt started
    this.columns = columns
    this.outcomes = outcomes
    this.looks = Uint8Array.from(outcomes, outcome => LOOKS[outcome] ?? Look.LOST)
    this.rows = new Map()
    this.resize(1024)
  }

  resize(capacity) {
    for (const name of this.columns) {
      const larger = new TYPES[name](capacity)
      if (this[name]) larger.set(this[name])
      this[name] = larger
    }
    this.capacity = capacity
  }

  /** Add an attempt, or take over its new values. */
  put(values) {
    const key = values[0] * 4096 + values[1]
    let row = this.rows.get(key)
    const isNew = row === undefined
    if (isNew) {
      if (this.count === this.capacity) this.resize(this.capacity * 2)
      row = this.count++
      this.rows.set(key, row)
    }
    const hadFailed = !isNew && this.look(row) === Look.FAILED
    this.columns.forEach((name, position) => { this[name][row] = values[position] })
    if (isNew) this.#place(row)
    if (this.look(row) === Look.FAILED && !hadFailed) this.failures.push(row)
    this.first = Math.min(this.first, this.started[row])
  }

  #place(row) {
    const before = this.latest.get(this.task[row])
    if (before === undefined || this.attempt[before] < this.attempt[row]) this.latest.set(this.task[row], row)
    const key = laneKey(this.nodeOf(row), this.slot[row])
    if (!this.lanes.has(key)) this.lanes.set(key, [])
    const lane = this.lanes.get(key)
    let position = lane.length // nearly always the end
    while (position && this.started[lane[position - 1]] > this.started[row]) position--
    lane.splice(position, 0, row)
  }

  look(row) { return this.looks[this.outcome[row]] }
  isRunning(row) { return this.ended[row] === 0 }
  nodeOf(row) { return this.texts[this.node[row]] }
  /** Return when an attempt ended, or the present if it still runs. */
  endOf(row, now) { return this.ended[row] || now }
  title(row) {
    const name = this.texts[this.name[row]]
    return this.titles.get(this.task[row]) ?? (this.index[row] < 0 ? name : `${name}[${this.index[row]}]`)
  }
  word(row) {
    const outcome = this.outcomes[this.outcome[row]]
    return WORDS[outcome] ?? outcome.replaceAll('_', ' ')
  }

  /** Return the rows that run now. */
  running() {
    return [...this.lanes.values()].map(lane => lane.at(-1)).filter(row => this.isRunning(row))
  }

  /** Return the rows of a task, the first attempt first. */
  ofTask(number) {
    const found = []
    for (let row = 0; row < this.count; row++) if (this.task[row] === number) found.push(row)
    return found.sort((one, other) => this.attempt[one] - this.attempt[other])
  }

  /** Return the numbers of the tasks of a job that have succeeded. */
  succeededTasks(job) {
    const found = []
    for (let row = 0; row < this.count; row++) {
      if (this.job[row] === job && this.look(row) === Look.SUCCEEDED) found.push(this.task[row])
    }
    return found
  }

  /** Return when the last attempt ended; 0 if there is none. */
  lastEnd() {
    return Math.max(0, ...[...this.lanes.values()].map(lane => this.ended[lane.at(-1)]))
  }

  /** Return how many attempts ended in this time, with a result or an error. */
  endedBetween(from, to) {
    let found = 0
    for (const lane of this.lanes.values()) {
      for (let position = lane.length; position--;) {
        const row = lane[position]
        const isResult = this.look(row) === Look.SUCCEEDED || this.look(row) === Look.FAILED
        if (isResult && this.ended[row] >= from && this.ended[row] < to) found++
        if (this.ended[row] && this.ended[row] < from) break
      }
    }
    return found
  }
}

/** Return which of the four colours the succeeded tasks of a job have. */
export const jobColour = job => Math.max(0, job - 1) % 4

export const laneKey = (node, slot) => `${node} ${slot}`
