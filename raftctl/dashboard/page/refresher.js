/** Keeps an answer of the server up to date, without asking much more often than the cluster can answer. */

const MIN_DELAY_MS = 1_000
const MAX_DELAY_MS = 20_000
const DELAY_FACTOR = 5 // a search through a million tasks is repeated much less often than a short list

export class Refresher {
  /**
   * @param load asks and shows the answer; it gets an AbortSignal
   * @param fail shows an error of `load`
   */
  constructor(load, onError) {
    Object.assign(this, { load, onError })
  }

  /** Note that the answer may have changed. It is urgent if the user has changed it. */
  invalidate(isUrgent = false) {
    this.isStale = true
    if (isUrgent || !this.controller) this.restart()
  }

  /** Ask at once, and drop the answer that is on its way: the question has changed. */
  async restart() {
    this.controller?.abort()
    const controller = this.controller = new AbortController()
    const startedAt = performance.now()
    this.isStale = false
    await this.load(controller.signal).catch(error => { if (!controller.signal.aborted) this.onError(error) })
    const delay = Math.max(MIN_DELAY_MS, Math.min(MAX_DELAY_MS, DELAY_FACTOR * (performance.now() - startedAt)))
    await new Promise(resolve => setTimeout(resolve, delay))
    if (controller.signal.aborted) return
    this.controller = null
    if (this.isStale) this.restart()
  }
}
