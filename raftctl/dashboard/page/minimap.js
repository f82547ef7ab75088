/** The minimap below the timeline: slot utilization, failures and elections over the full history. */

import { Category } from './attempts.js'
import { gutterWidth, prepareCanvas } from './renderer.js'

const HEIGHT = 40
const BASELINE = 34
const BIN_WIDTH = 3
const CACHE_TTL_MS = 1_000

export class Minimap {
  /** @param onSeek called with the clicked time */
  constructor(canvas, cluster, view, onSeek) {
    Object.assign(this, { canvas, cluster, view })
    canvas.addEventListener('pointerdown', event => {
      const { from, scale } = this.extent()
      onSeek(from + (event.offsetX - gutterWidth()) / scale)
    })
  }

  /** Return the full time range and its scale in pixels per millisecond. */
  extent() {
    const from = Math.min(this.cluster.attempts.firstStart, this.view.from)
    const to = Math.max(this.view.to, this.cluster.lastChange())
    return { from, to, scale: (this.canvas.clientWidth - gutterWidth() - 12) / (to - from) }
  }

  draw(colours) {
    const context = prepareCanvas(this.canvas, HEIGHT)
    const left = gutterWidth()
    const { from, to, scale } = this.extent()
    const { busy, failed, slots, bins } = this.#buildHistogram(from, to, scale)
    const width = Math.max(1, bins.width * scale - 0.6)
    for (let bin = 0; bin < busy.length; bin++) {
      const x = left + (bins.from + bin * bins.width - from) * scale
      const height = Math.min(1, busy[bin] / slots) * 26
      context.fillStyle = colours.categories[Category.SUCCEEDED]
      if (height) context.fillRect(x, BASELINE - height, width, height)
      context.fillStyle = colours.failed
      if (failed[bin]) context.fillRect(x, BASELINE, Math.max(2, width), 4)
    }
    for (const { start, term } of this.cluster.leaderships) {
      context.fillStyle = colours.terms[this.cluster.termColour(term)]
      if (start > from) context.fillRect(left + (start - from) * scale, 2, 1.5, BASELINE - 2)
    }
    const start = left + Math.max(0, (this.view.from - from) * scale)
    const end = left + (this.view.to - from) * scale
    context.fillStyle = colours.text
    context.globalAlpha = 0.07
    context.fillRect(start, 0, end - start, HEIGHT)
    context.globalAlpha = 1
    context.fillRect(start, 0, 1, HEIGHT)
    context.fillRect(end - 1, 0, 1, HEIGHT)
    context.fillStyle = colours.muted
    if (left > 100) context.fillText('busy slots', 16, 20)
  }

  /** Bin busy slots and failures over time. Cached, because this scans all attempts. */
  #buildHistogram(from, to, scale) {
    const { attempts } = this.cluster
    if (this.histogram?.attempts === attempts && performance.now() - this.histogram.builtAt < CACHE_TTL_MS) return this.histogram
    const size = Math.max(1, Math.floor((to - from) * scale / BIN_WIDTH))
    const width = (to - from) / size
    const busy = new Float64Array(size)
    const failed = new Uint32Array(size)
    const now = this.cluster.knownUntil()
    const toBin = time => Math.max(0, Math.min(size - 1, Math.floor((time - from) / width)))
    for (let row = 0; row < attempts.count; row++) {
      const start = attempts.started[row]
      const end = attempts.endTime(row, now)
      if (attempts.category(row) === Category.FAILED) failed[toBin(end)]++
      for (let bin = toBin(start); bin <= toBin(end); bin++) {
        const binStart = from + bin * width
        busy[bin] += Math.max(0, Math.min(end, binStart + width) - Math.max(start, binStart)) / width
      }
    }
    const slots = Math.max(1, this.cluster.nodes.reduce((sum, node) => sum + node.slots, 0), attempts.lanes.size)
    this.histogram = { attempts, builtAt: performance.now(), busy, failed, slots, bins: { from, width } }
    return this.histogram
  }
}
