/** The timeline: which time it shows, and how people move it. `painting.js` draws it. */

import { Look } from './attempts.js'
import { get, isLive, speed } from './connection.js'
import { find, go, write } from './elements.js'
import { Painting, firstVisible, leftEdge, readColours } from './painting.js'
import { Strip } from './strip.js'
import { clock, duration } from './words.js'

const SHORTEST_MS = 20
const FIRST_SPAN_MS = 60_000
const LONGEST_LIVE_SPAN_MS = 120_000
const SHORTEST_LIVE_SPAN_MS = 2_000
const SETTLES_MS = 2_000
const NEAR_PIXELS = 3
const TITLES_AT_ONCE = 200
const TRY_AGAIN_MS = 5_000

export class Timeline {
  /** @param openNode called with the name of a node that was clicked */
  constructor(cluster, openNode) {
    Object.assign(this, { cluster, openNode })
    this.canvas = find('timeline')
    this.view = { from: 0, to: 1 }
    this.span = FIRST_SPAN_MS
    this.isLive = true
    this.chosenJob = 0
    this.colours = readColours()
    this.strip = new Strip(find('strip'), cluster, this.view, time => this.centre(time))
    this.#listen()
  }

  /** Draw the picture before the screen is shown the next time. */
  changed() {
    if (this.frame || document.hidden) return
    this.frame = requestAnimationFrame(() => {
      this.frame = 0
      this.draw()
    })
  }

  draw() {
    clearTimeout(this.timer)
    if (this.isLive) this.#followPresent()
    this.painting = new Painting(this.canvas, this.cluster, this.view, this.colours, this.chosenJob)
    this.painting.draw()
    this.strip.draw(this.colours)
    this.#fetchTitles([...this.painting.unnamed].slice(0, TITLES_AT_ONCE))
    // While something runs, draw again when the picture has moved by half a pixel.
    if (this.isLive && speed() && this.#isMoving()) {
      this.timer = setTimeout(() => this.changed(), Math.max(40, 0.5 / this.painting.scale / speed()))
    }
  }

  /** Ask for the titles and values of older tasks: the messages have only those of the latest ones. */
  async #fetchTitles(numbers) {
    if (!isLive || this.isFetching || !numbers.length) return
    this.isFetching = true
    const { titles, labels } = this.cluster.attempts
    try {
      const { tasks } = await get('/tasks', { ids: numbers.map(number => `t${number}`), limit: numbers.length })
      for (const number of numbers) if (!titles.has(number)) titles.set(number, null) // it may have been deleted
      for (const { number, title, label } of tasks) {
        titles.set(number, title)
        labels.set(number, label)
      }
    } catch {
      // The bars keep their indexes meanwhile, and the head of the page says that the cluster does not answer.
      await new Promise(resolve => setTimeout(resolve, TRY_AGAIN_MS))
    }
    this.isFetching = false
    this.changed()
  }

  /** Update the text for screen readers, and which buttons can be used. */
  describe() {
    const { attempts } = this.cluster
    const { from, to } = this.view
    find('next-failure').disabled = !attempts.failures.length
    find('all').disabled = !attempts.count
    this.canvas.ariaLabel = `${attempts.count} attempts, ${attempts.failures.length} failed; shown from ${clock(from)} ` +
      `to ${clock(to)}. The list of tasks has the same attempts. Keys: arrows, plus, minus, A, L and F.`
  }

  #isMoving() {
    return this.cluster.attempts.running().length > 0 || this.cluster.now() - this.cluster.lastChange() < SETTLES_MS
  }

  /** Begin with the first task, and end at the present. If nothing runs, stay at what happened last. */
  #followPresent() {
    const now = this.cluster.now()
    const last = this.#isMoving() ? now : this.cluster.lastChange() || now
    const first = this.#firstSince(last - this.span)
    const span = Math.min(this.span, Math.max(SHORTEST_LIVE_SPAN_MS, (last - first) * 1.02))
    this.view.from = Math.max(first - span * 0.01, Math.min(now, last + span * 0.01) - span)
    this.view.to = this.view.from + span
  }

  /** Return when the first task that ran after a time began, or an earlier fault. Without tasks, return the time. */
  #firstSince(time) {
    const { attempts, absences } = this.cluster
    const starts = [...attempts.lanes.values()].flatMap(rows => {
      const position = firstVisible(attempts, rows, time)
      return rows.slice(position, position + 2).filter(row => attempts.endOf(row, Infinity) > time).map(row => attempts.started[row])
    })
    return starts.length ? Math.min(...starts, ...absences.map(one => one.start).filter(start => start > time)) : time
  }

  show(from, to, isLive = false) {
    const middle = (from + to) / 2
    const half = Math.max(SHORTEST_MS, to - from) / 2
    Object.assign(this.view, { from: middle - half, to: middle + half })
    this.span = half * 2
    this.isLive = isLive
    find('live').ariaPressed = isLive
    this.changed()
    this.describe()
  }

  centre(time) { this.show(time - this.span / 2, time + this.span / 2) }

  move(ms) { this.show(this.view.from + ms, this.view.to + ms) }

  /** Show `factor` times as much time. The given time keeps its place; "Live" stays live. */
  zoom(factor, time = this.isLive ? this.view.to : (this.view.from + this.view.to) / 2) {
    const { from, to } = this.view
    this.show(time - (time - from) * factor, time + (to - time) * factor, this.isLive && time === to)
  }

  showAll() {
    const { attempts } = this.cluster
    if (!attempts.count) return
    const end = attempts.running().length ? this.cluster.now() : attempts.lastEnd()
    const margin = (end - attempts.first) * 0.02
    this.show(attempts.first - margin, end + margin)
  }

  follow() {
    this.span = Math.min(this.span, LONGEST_LIVE_SPAN_MS)
    this.isLive = true
    find('live').ariaPressed = true
    this.changed()
  }

  /** Show the first failure after the middle of the picture; after the last one, begin again. */
  showNextFailure() {
    const { attempts } = this.cluster
    const times = attempts.failures.map(row => attempts.ended[row]).sort((one, other) => one - other)
    const middle = (this.view.from + this.view.to) / 2
    const next = times.find(time => time > middle + 1) ?? times[0]
    if (next !== undefined) this.centre(next)
  }

  /** Highlight the job with this number, or with 0 none. Go to it if it has ended before the time that is shown. */
  choose(job) {
    const { attempts } = this.cluster
    let [from, to] = [Infinity, 0]
    for (let row = 0; job && row < attempts.count; row++) {
      if (attempts.job[row] === job) [from, to] = [Math.min(from, attempts.started[row]), Math.max(to, attempts.endOf(row, Infinity))]
    }
    if (to && to < this.view.from) this.show(from - (to - from) * 0.02, to + (to - from) * 0.02)
    this.chosenJob = job
    this.changed()
  }

  #listen() {
    const keys = {
      ArrowLeft: () => this.move(-this.span / 5), ArrowRight: () => this.move(this.span / 5),
      '+': () => this.zoom(0.5), '-': () => this.zoom(2),
      a: () => this.showAll(), l: () => this.follow(), f: () => this.showNextFailure(),
    }
    this.canvas.addEventListener('keydown', event => {
      const action = keys[event.key.length > 1 ? event.key : event.key.toLowerCase()]
      if (!action || event.ctrlKey || event.metaKey || event.altKey) return
      event.preventDefault()
      action()
    })
    find('all').onclick = keys.a
    find('live').onclick = keys.l
    find('next-failure').onclick = keys.f
    find('zoom-in').onclick = keys['+']
    find('zoom-out').onclick = keys['-']
    this.canvas.addEventListener('wheel', event => this.#turnWheel(event), { passive: false })
    this.canvas.addEventListener('pointerdown', event => this.#press(event))
    this.canvas.addEventListener('pointermove', event => this.#drag(event))
    this.canvas.addEventListener('pointerup', event => this.#release(event))
    this.canvas.addEventListener('pointerleave', () => { find('tip').hidden = true })
    addEventListener('resize', () => this.changed())
    matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => {
      this.colours = readColours()
      this.changed()
    })
  }

  /** Zoom with Ctrl, which is also what a pinch on a touchpad sends. The plain wheel scrolls the page. */
  #turnWheel(event) {
    if (event.ctrlKey || event.metaKey) {
      event.preventDefault()
      this.zoom(Math.exp(event.deltaY / 200), this.#timeAt(event))
    } else if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) {
      event.preventDefault()
      this.move(event.deltaX / this.painting.scale)
    }
  }

  #press(event) {
    this.drag = { x: event.clientX, from: this.view.from, to: this.view.to, isMoved: false }
    this.canvas.setPointerCapture(event.pointerId)
  }

  #drag(event) {
    if (!this.drag) return this.#showTip(event)
    const pixels = this.drag.x - event.clientX
    this.drag.isMoved ||= Math.abs(pixels) > NEAR_PIXELS
    const ms = pixels / this.painting.scale
    if (this.drag.isMoved) this.show(this.drag.from + ms, this.drag.to + ms)
  }

  #release(event) {
    const isClick = this.drag && !this.drag.isMoved
    this.drag = null
    if (!isClick) return
    const row = this.#rowAt(event)
    const node = this.#nodeAt(event)
    if (row !== null) go(`t${this.cluster.attempts.task[row]}`)
    else if (node && event.offsetX < leftEdge()) this.openNode(node)
  }

  #showTip(event) {
    const tip = find('tip')
    const row = this.#rowAt(event)
    tip.hidden = row === null
    if (row === null) return
    const { attempts } = this.cluster
    const time = duration(attempts.endOf(row, this.cluster.now()) - attempts.started[row])
    const number = attempts.attempt[row] > 1 ? `, attempt ${attempts.attempt[row]}` : ''
    const job = attempts.job[row] ? ` of j${attempts.job[row]}` : ''
    write(tip, `${attempts.title(row)}\nt${attempts.task[row]}${job}\n${attempts.word(row)} on ${attempts.nodeOf(row)}, ${time}${number}`)
    tip.style.left = `${Math.min(innerWidth - tip.offsetWidth - 8, event.clientX + 12)}px`
    tip.style.top = `${event.clientY + 16}px`
  }

  #timeAt(event) { return this.view.from + (event.offsetX - leftEdge()) / this.painting.scale }

  #nodeAt(event) {
    const isHit = ([, { top, height }]) => event.offsetY >= top && event.offsetY < top + height
    return [...(this.painting?.places.groups ?? [])].find(isHit)?.[0]
  }

  /** Return the attempt under the pointer, or the nearest within some pixels; a failed one first. */
  #rowAt(event) {
    const lane = this.painting?.places.lanes.find(({ top, height }) => event.offsetY >= top && event.offsetY < top + height)
    if (!lane || event.offsetX < leftEdge()) return null
    const { attempts } = this.cluster
    const time = this.#timeAt(event)
    const near = NEAR_PIXELS / this.painting.scale
    const now = this.cluster.now()
    const hits = (attempts.lanes.get(lane.key) ?? []).filter(row =>
      attempts.started[row] <= time + near && attempts.endOf(row, now) >= time - near)
    const exact = row => attempts.started[row] <= time && attempts.endOf(row, now) >= time
    return hits.find(row => attempts.look(row) === Look.FAILED) ?? hits.find(exact) ?? hits[0] ?? null
  }
}
