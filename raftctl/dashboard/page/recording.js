/**
 * The source of everything that the page of a recording shows. It replaces `connection.js`, and exports the same names.
 *
 * The page contains the file of `raftctl record`: the messages of the server, each with its time.
 */

import { Look } from './attempts.js'
import { find } from './elements.js'
import { showPlayer } from './player.js'
import { lines } from './streams.js'

/** The messages, and the time in the recording. The time runs until the last message. */
class Recording {
  constructor() {
    this.lines = [] // as text: as objects, those of some hours would need too much memory
    this.times = []
    this.complete = [] // the positions of the messages that have everything so far
    this.next = 0 // the position of the next message
    this.speed = 1
    this.wake = () => {}
  }

  async load() {
    const bytes = Uint8Array.from(atob(find('recording').textContent), one => one.charCodeAt(0))
    const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip'))
    for await (const line of lines(stream)) {
      const { type, now: time, state } = JSON.parse(line)
      if (type === 'everything') this.complete.push(this.lines.length)
      if (state) this.start ??= time // before, the page would be empty
      this.lines.push(line)
      this.times.push(time)
    }
    this.start ??= this.times[0]
    this.end = this.times.at(-1)
    this.#run(this.start, this.speed)
  }

  now() { return Math.min(this.end, this.time + (performance.now() - this.since) * this.speed) }

  get isPlaying() { return this.speed > 0 && this.now() < this.end }

  /** Continue at another speed. 0 is a pause. */
  play(speed) { this.#run(this.now(), speed) }

  jump(time) {
    if (time < this.now()) this.next = this.complete.findLast(position => this.times[position] <= time) ?? 0
    this.#run(time, this.speed)
  }

  #run(time, speed) {
    Object.assign(this, { time, speed, since: performance.now() })
    this.wake()
  }

  /** Return the next message if its time has come, otherwise null. */
  take() { return this.times[this.next] <= this.now() ? JSON.parse(this.lines[this.next++]) : null }

  /** Wait until the time of the next message, or until somebody uses the player. */
  async change() {
    const due = (this.times[this.next] - this.now()) / this.speed
    const timer = this.next < this.times.length && this.speed ? setTimeout(() => this.wake(), due) : 0
    await new Promise(resolve => { this.wake = resolve })
    clearTimeout(timer)
  }
}

const recording = new Recording()

export const isLive = false
export const now = () => recording.now()
export const speed = () => (recording.isPlaying ? recording.speed : 0)

/** Refuse a request: no cluster belongs to this page. */
export async function request() { throw new Error('This is a recording. It cannot be changed, and has no more details.') }
export const act = request
export const get = request
export async function* texts() { await request() }

const STATES = {
  [Look.CANCELLED]: 'cancelled', [Look.SUCCEEDED]: 'succeeded', [Look.RUNNING]: 'running', [Look.LOST]: 'pending',
  [Look.FAILED]: 'failed',
}

/** Return the tasks that match a filter. A recording knows only those that have started, and the next ones. */
export async function findTasks({ attempts, reasons, state }, filter) {
  const started = [...attempts.latest].sort(([one], [other]) => other - one).map(([number, row]) => ({
    number, title: attempts.title(row), state: STATES[attempts.look(row)], reason: reasons.get(number),
    job: `j${attempts.job[row]}`, attempt: attempts.attempt[row], node: attempts.nodeOf(row),
    started: attempts.started[row], ended: attempts.ended[row],
  }))
  const waiting = state.waiting.filter(({ task }) => !attempts.latest.has(task))
    .map(({ task, title }) => ({ number: task, title, state: 'pending' }))
  const rank = task => ['failed', 'running'].indexOf(task.state)
  const tasks = [...waiting, ...started].filter(task =>
    ['', task.state].includes(filter.state) && ['', task.job].includes(filter.job) && ['', `t${task.number}`].includes(filter.ids) &&
    `${task.title}\n${task.reason ?? ''}`.toLowerCase().includes(filter.search.toLowerCase()),
  ).sort((one, other) => rank(other) - rank(one))
  return { tasks: tasks.slice(0, filter.limit), more: tasks.length > filter.limit }
}

/** Yield the messages when their time has come. */
export async function* messages() {
  await recording.load()
  showPlayer(recording)
  for (;;) {
    const message = recording.take()
    if (!message) await recording.change()
    yield message ?? { type: 'time' } // this message changes nothing, but the page shows the new time
  }
}
