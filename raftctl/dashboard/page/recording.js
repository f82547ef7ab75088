/**
 * The replay data source: a drop-in replacement for `connection.js`.
 *
 * It reads the timestamped messages from the `raftctl record` file embedded in the document.
 */

import { Category } from './attempts.js'
import { byId } from './dom.js'
import { mountPlayer } from './player.js'
import { readLines } from './streams.js'

/** The recorded messages and a playback clock, which stops at the last message. */
class Recording {
  constructor() {
    this.lines = [] // unparsed, because hours of parsed messages would take too much memory
    this.times = []
    this.snapshots = [] // indexes of snapshot messages
    this.cursor = 0 // index of the next message
    this.speed = 1
    this.wake = () => {}
  }

  async load() {
    const bytes = Uint8Array.from(atob(byId('recording').textContent), char => char.charCodeAt(0))
    const stream = new Blob([bytes]).stream().pipeThrough(new DecompressionStream('gzip'))
    for await (const line of readLines(stream)) {
      const { type, now: time, state } = JSON.parse(line)
      if (type === 'everything') this.snapshots.push(this.lines.length)
      if (state) this.start ??= time // there is nothing to show before the first state
      this.lines.push(line)
      this.times.push(time)
    }
    this.start ??= this.times[0]
    this.end = this.times.at(-1)
    this.#setClock(this.start, this.speed)
  }

  now() { return Math.min(this.end, this.time + (performance.now() - this.anchoredAt) * this.speed) }

  get isPlaying() { return this.speed > 0 && this.now() < this.end }

  /** Set the playback rate; 0 pauses. */
  play(speed) { this.#setClock(this.now(), speed) }

  seek(time) {
    if (time < this.now()) this.cursor = this.snapshots.findLast(position => this.times[position] <= time) ?? 0
    this.#setClock(time, this.speed)
  }

  #setClock(time, speed) {
    Object.assign(this, { time, speed, anchoredAt: performance.now() })
    this.wake()
  }

  /** Consume the next message if it is due, otherwise return null. */
  takeDue() { return this.times[this.cursor] <= this.now() ? JSON.parse(this.lines[this.cursor++]) : null }

  /** Wait until the next message is due, or the user seeks or changes speed. */
  async waitForNext() {
    const delay = (this.times[this.cursor] - this.now()) / this.speed
    const timer = this.cursor < this.times.length && this.speed ? setTimeout(() => this.wake(), delay) : 0
    await new Promise(resolve => { this.wake = resolve })
    clearTimeout(timer)
  }
}

const recording = new Recording()

export const isLive = false
export const now = () => recording.now()
export const speed = () => (recording.isPlaying ? recording.speed : 0)

/** Reject all requests: a replay has no cluster. */
export async function request() { throw new Error('This is a recording: it is read-only and has no further details.') }
export const post = request
export const get = request
export async function* streamText() { await request() }

const STATES = {
  [Category.CANCELLED]: 'cancelled', [Category.SUCCEEDED]: 'succeeded', [Category.RUNNING]: 'running', [Category.LOST]: 'pending',
  [Category.FAILED]: 'failed',
}

/** Filter tasks locally. A recording only contains started tasks and the head of the queue. */
export async function findTasks({ attempts, reasons, state }, filter) {
  const started = [...attempts.latest].sort(([a], [b]) => b - a).map(([number, row]) => ({
    number, title: attempts.title(row), state: STATES[attempts.category(row)], reason: reasons.get(number),
    job: `j${attempts.job[row]}`, attempt: attempts.attempt[row], node: attempts.nodeName(row),
    started: attempts.started[row], finished: attempts.finished[row],
  }))
  const waiting = state.waiting.filter(({ task }) => !attempts.latest.has(task))
    .map(({ task, title }) => ({ number: task, title, state: 'pending' }))
  const rank = task => ['failed', 'running'].indexOf(task.state)
  const tasks = [...waiting, ...started].filter(task =>
    ['', task.state].includes(filter.state) && ['', task.job].includes(filter.job) && ['', `t${task.number}`].includes(filter.ids) &&
    `${task.title}\n${task.reason ?? ''}`.toLowerCase().includes(filter.search.toLowerCase()),
  ).sort((a, b) => rank(b) - rank(a))
  return { tasks: tasks.slice(0, filter.limit), more: tasks.length > filter.limit }
}

/** Yield messages as they become due. */
export async function* streamMessages() {
  await recording.load()
  mountPlayer(recording)
  for (;;) {
    const message = recording.takeDue()
    if (!message) await recording.waitForNext()
    yield message ?? { type: 'time' } // a no-op message that triggers a redraw
  }
}
