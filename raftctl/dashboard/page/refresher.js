/** Reloads a query when it is invalidated, throttled in proportion to its latency. */

import { isTransient } from './connection.js'

const MIN_DELAY_MS = 1_000
const MAX_DELAY_MS = 20_000
const DELAY_FACTOR = 5 // a search over a million tasks repeats far less often than a short list

export class Refresher {
  /**
   * @param load fetches and renders the result; takes an AbortSignal
   * @param onError called if `load` fails. It is repeated unless the request was rejected.
   */
  constructor(load, onError) {
    Object.assign(this, { load, onError })
  }

  /** Mark the result as stale. `isUrgent` bypasses the throttle, for changes made by the user. */
  invalidate(isUrgent = false) {
    this.isStale = true
    if (isUrgent || !this.controller) this.restart()
  }

  /** Reload immediately, aborting any request in flight. */
  async restart() {
    this.controller?.abort()
    const controller = this.controller = new AbortController()
    const startedAt = performance.now()
    this.isStale = false
    await this.load(controller.signal).catch(error => {
      if (controller.signal.aborted) return
      this.isStale ||= isTransient(error)
      this.onError(error)
    })
    const delay = Math.max(MIN_DELAY_MS, Math.min(MAX_DELAY_MS, DELAY_FACTOR * (performance.now() - startedAt)))
    await new Promise(resolve => setTimeout(resolve, delay))
    if (controller.signal.aborted) return
    this.controller = null
    if (this.isStale) this.restart()
  }
}
