/** Keeps an answer of the server up to date, without asking much more often than the cluster can answer. */

const SHORTEST_PAUSE_MS = 1_000
const LONGEST_PAUSE_MS = 20_000
const PAUSE_FACTOR = 5 // a search through a million tasks is repeated much less often than a short list

export class Refresher {
  /**
   * @param load asks and shows the answer; it gets an AbortSignal
   * @param fail shows an error of `load`
   */
  constructor(load, fail) {
    Object.assign(this, { load, fail })
  }

  /** Note that the answer may have changed. It is urgent if the user has changed it. */
  expire(isUrgent = false) {
    this.isOld = true
    if (isUrgent || !this.running) this.restart()
  }

  /** Ask at once, and drop the answer that is on its way: the question has changed. */
  async restart() {
    this.running?.abort()
    const running = this.running = new AbortController()
    const began = performance.now()
    this.isOld = false
    await this.load(running.signal).catch(error => { if (!running.signal.aborted) this.fail(error) })
    const pause = Math.max(SHORTEST_PAUSE_MS, Math.min(LONGEST_PAUSE_MS, PAUSE_FACTOR * (performance.now() - began)))
    await new Promise(resolve => setTimeout(resolve, pause))
    if (running.signal.aborted) return
    this.running = null
    if (this.isOld) this.restart()
  }
}
