/** Everything that this page knows about the cluster. Messages of the server change it. */

import { Attempts } from './attempts.js'
import { isLive, now } from './connection.js'
import { cutOffs, downtimes, gaps, leaderships, marks } from './elections.js'

export class Cluster {
  constructor() {
    this.name = ''
    this.nodeActions = []
    this.state = null
    this.problem = ''
    this.attempts = new Attempts()
    this.reasons = new Map() // why tasks have failed, by their numbers
    this.logs = []
    this.elections = []
    this.#understand([])
  }

  now() { return now() }

  take(message) {
    if (message.type === 'everything') {
      const { columns, outcomes, texts, attempts } = message
      this.attempts = new Attempts(columns, outcomes, texts)
      const order = attempts.started.map((_, row) => row).sort((one, other) => attempts.started[one] - attempts.started[other])
      for (const row of order) this.attempts.put(columns.map(name => attempts[name][row]))
      this.name = message.cluster
      this.nodeActions = message.node_actions
      this.isSlow = message.slow
      this.problem = message.problem
      this.reasons.clear()
      this.events = []
    }
    if (message.type === 'attempts') {
      this.attempts.texts.push(...message.texts)
      message.rows.forEach(row => this.attempts.put(row))
    }
    if (message.type === 'problem') this.problem = message.problem
    if (message.state) {
      const voters = this.#voters()
      this.state = message.state
      if (String(voters) !== String(this.#voters())) this.#understand(this.events)
    }
    for (const [task, title] of Object.entries(message.titles ?? {})) this.attempts.titles.set(Number(task), title)
    for (const [task, label] of Object.entries(message.labels ?? {})) this.attempts.labels.set(Number(task), label)
    for (const [task, reason] of Object.entries(message.reasons ?? {})) this.reasons.set(Number(task), reason)
    this.logs = message.logs ?? this.logs
    this.elections = message.elections ?? this.elections
    const events = message.type === 'raft' ? message.events : message.raft
    if (events) this.#understand([...this.events, ...events].sort((one, other) => one.at_ms - other.at_ms))
  }

  #voters() { return this.nodes.filter(node => node.role === 'voter').map(node => node.name) }

  #understand(events) {
    this.events = events
    this.absences = [...downtimes(events), ...cutOffs(events, this.#voters())]
    this.leaderships = leaderships(events, this.absences)
    this.gaps = gaps(this.leaderships)
    this.termStarts = new Map(events.filter(one => one.event === 'term_began').map(one => [one.term, one.index]))
    this.marks = marks(this.leaderships, this.absences)
  }

  /** Whether the user may change the nodes and all tasks. In a recording, nothing can be changed. */
  get isOperator() { return isLive && this.state?.me.role === 'operator' }

  /** Whether the user may cancel and retry any tasks. */
  get maySubmit() { return isLive && this.state?.me.role !== 'viewer' }

  /** Return whether the user may cancel and retry the tasks of an owner. */
  mayChange(owner) { return this.isOperator || (this.mayRead(owner) && this.state.me.role !== 'viewer') }

  /** Return whether the user may read the output and the results of an owner. */
  mayRead(owner) { return isLive && (['operator', 'viewer'].includes(this.state?.me.role) || this.state?.me.owner === owner) }

  get nodes() { return this.state?.nodes ?? [] }

  /** Return the node that leads. While it is elected, or if no node answers, there is none. */
  get leader() {
    const last = this.leaderships.at(-1)
    const isCutOff = this.absences.some(one => !one.end && one.node === this.state?.leader)
    return this.problem || isCutOff || last?.end ? null : this.state?.leader
  }

  /** Return the absence of a node at a time, or undefined. */
  absence(node, time) {
    return this.absences.find(one => one.node === node && one.start <= time && (!one.end || one.end > time))
  }

  /** Return why a node takes no part now: down, paused or cut off. An empty text means that all is well. */
  trouble(name) {
    const health = this.nodes.find(node => node.name === name)?.health
    return health === 'down' || health === 'paused' ? health : this.absence(name, this.now())?.why ?? ''
  }

  /** Return which of the three colours a term has. The term of a failed election has the colour of the next leader. */
  termColour(term) {
    const first = this.leaderships[0]?.term ?? term
    return term < first ? 2 : this.leaderships.filter(one => one.term < term).length % 3
  }

  /** Return the term of a committed entry; 0 if no node remembers where this term begins. */
  committedTerm(index) {
    return Math.max(...[...this.termStarts.keys()].filter(term => this.termStarts.get(term) <= index), 0)
  }

  get isWorking() { return Boolean(this.state && this.state.pending + this.state.running) }

  /** Return what is known about a task without asking the cluster, in the form of its answer. */
  task(number) {
    const { attempts } = this
    const rows = attempts.ofTask(number)
    const waiting = this.state.waiting.find(one => one.task === number)
    return {
      title: rows.length ? attempts.title(rows.at(-1)) : waiting?.title ?? '',
      state: rows.length ? attempts.word(rows.at(-1)) : 'waiting',
      reason: this.reasons.get(number),
      attempts: rows.map(row => ({
        number: attempts.attempt[row],
        outcome: attempts.outcomes[attempts.outcome[row]],
        node: attempts.nodeOf(row),
        slot: attempts.slot[row],
        started_at: attempts.started[row],
        ended_at: attempts.ended[row],
      })),
    }
  }

  /**
   * Return a row of the list of tasks with what messages have told since the list was requested, at the time `asked`.
   * Its duration is counted `until` a time at which the task is known to have run.
   */
  upToDate(task, asked) {
    const { attempts } = this
    const row = attempts.latest.get(task.number)
    const firstOpen = (task.attempt ?? 0) + (task.ended ? 1 : 0)
    if (!['running', 'pending'].includes(task.state) || row === undefined || attempts.attempt[row] < firstOpen) {
      return { ...task, until: task.ended || asked }
    }
    const outcome = attempts.outcomes[attempts.outcome[row]]
    const reason = this.reasons.get(task.number)?.trim().split('\n')[0].replace(/^exit status 1: /, '')
    // After other outcomes, the task runs again unless it has failed for good.
    const state = ['running', 'succeeded', 'cancelled'].includes(outcome) ? outcome : reason === undefined ? 'pending' : 'failed'
    return {
      ...task, ...(state !== task.state && { state, reason, note: '', paused: false }), attempt: attempts.attempt[row],
      node: attempts.nodeOf(row), started: attempts.started[row], until: attempts.endOf(row, this.now()),
    }
  }

  /** Return when something last happened: an attempt or a Raft event. */
  lastChange() { return Math.max(this.attempts.lastEnd(), this.events.at(-1)?.at_ms ?? 0) }
}
