/** The timeline's viewport and input handling. `renderer.js` draws it. */

import { Category } from './attempts.js'
import { get } from './connection.js'
import { byId, create, navigate, renderList, setText } from './dom.js'
import { formatDuration, formatTime } from './format.js'
import { Minimap } from './minimap.js'
import { TimelineRenderer, findFirstVisible, gutterWidth, readColours } from './renderer.js'

const MIN_SPAN_MS = 20
const INITIAL_SPAN_MS = 60_000
const MAX_LIVE_SPAN_MS = 120_000
const MIN_LIVE_SPAN_MS = 2_000
const SETTLE_MS = 2_000
const TOLERANCE_PX = 3
const TITLE_BATCH_SIZE = 200
const RETRY_DELAY_MS = 5_000

export class Timeline {
  /** @param openNode called with the clicked node's name */
  constructor(cluster, openNode) {
    Object.assign(this, { cluster, openNode })
    this.canvas = byId('timeline')
    this.view = { from: 0, to: 1 }
    this.span = INITIAL_SPAN_MS
    this.isLive = true
    this.selectedJob = 0
    this.colours = readColours()
    this.minimap = new Minimap(byId('minimap'), cluster, this.view, time => this.centre(time))
    this.#bindEvents()
  }

  /** Schedule a redraw for the next animation frame. */
  requestDraw() {
    if (this.frame || document.hidden) return
    this.frame = requestAnimationFrame(() => {
      this.frame = 0
      this.draw()
    })
  }

  draw() {
    clearTimeout(this.timer)
    if (this.isLive) this.#updateLiveRange()
    this.renderer = new TimelineRenderer(this.canvas, this.cluster, this.view, this.colours, this.selectedJob)
    this.renderer.draw()
    this.#renderNodeButtons()
    this.minimap.draw(this.colours)
    this.#fetchTitles([...this.renderer.untitled].slice(0, TITLE_BATCH_SIZE))
    // While there is activity, redraw each time the view advances by half a pixel.
    if (this.isLive && this.#isMoving()) {
      this.timer = setTimeout(() => this.requestDraw(), Math.max(40, 0.5 / this.renderer.scale))
    }
  }

  /** Cover each node's name on the canvas with a transparent button, which the keyboard can reach. */
  #renderNodeButtons() {
    renderList(byId('node-buttons'), [...this.renderer.layout.groups], ([name]) => name,
      ([name]) => create('button', { ariaLabel: `Node ${name}`, onclick: () => this.openNode(name) }),
      (button, [, { top, height }]) => Object.assign(button.style, { top: `${top}px`, height: `${height}px`, width: `${gutterWidth()}px` }))
  }

  /** Fetch titles and sweep values for older tasks. The feed only carries recent ones. */
  async #fetchTitles(taskIds) {
    if (this.isFetching || !taskIds.length) return
    this.isFetching = true
    const { titles, labels } = this.cluster.attempts
    try {
      const { tasks } = await get('/tasks', { ids: taskIds.map(id => `t${id}`), limit: taskIds.length })
      for (const id of taskIds) if (!titles.has(id)) titles.set(id, null) // the task may have been deleted
      for (const { number: id, title, label } of tasks) {
        titles.set(id, title)
        labels.set(id, label)
      }
    } catch {
      // Bars keep their index labels, and the header already reports the outage.
      await new Promise(resolve => setTimeout(resolve, RETRY_DELAY_MS))
    }
    this.isFetching = false
    this.requestDraw()
  }

  /** Update the button states and the screen reader label. */
  updateControls() {
    const { attempts } = this.cluster
    const { from, to } = this.view
    byId('next-failure').disabled = !attempts.failures.length
    byId('all').disabled = !attempts.count && !this.cluster.markers.length
    this.canvas.ariaLabel = `${attempts.count} attempts, ${attempts.failures.length} failed; shown from ${formatTime(from)} ` +
      `to ${formatTime(to)}. The task list shows the same attempts. Keys: arrows, plus, minus, A, L and F.`
  }

  #isMoving() {
    if (this.cluster.lostAt) return false
    return this.cluster.attempts.running().length > 0 || this.cluster.now() - this.cluster.lastChange() < SETTLE_MS
  }

  /** Fit the view from the first recent task to now or, if the cluster is idle, to the last activity. */
  #updateLiveRange() {
    const now = Math.max(this.cluster.knownUntil(), this.cluster.lastChange())
    const last = this.#isMoving() || this.cluster.lostAt ? now : this.cluster.lastChange() || now
    const first = this.#findFirstActivity(last - this.span)
    const span = Math.min(this.span, Math.max(MIN_LIVE_SPAN_MS, (last - first) * 1.02))
    this.view.from = Math.max(first - span * 0.01, Math.min(now, last + span * 0.01) - span)
    this.view.to = this.view.from + span
  }

  /** Return the earliest start of any attempt or fault active after `time`; `time` itself if there are no attempts. */
  #findFirstActivity(time) {
    const { attempts, absences } = this.cluster
    const starts = [...attempts.lanes.values()].flatMap(rows => {
      const position = findFirstVisible(attempts, rows, time)
      return rows.slice(position, position + 2).filter(row => attempts.endTime(row, Infinity) > time).map(row => attempts.started[row])
    })
    return starts.length ? Math.min(...starts, ...absences.map(absence => absence.start).filter(start => start > time)) : time
  }

  setRange(from, to, isLive = false) {
    const middle = (from + to) / 2
    const half = Math.max(MIN_SPAN_MS, to - from) / 2
    Object.assign(this.view, { from: middle - half, to: middle + half })
    this.span = half * 2
    this.isLive = isLive
    byId('live').ariaPressed = isLive
    this.requestDraw()
    this.updateControls()
  }

  centre(time) { this.setRange(time - this.span / 2, time + this.span / 2) }

  pan(ms) { this.setRange(this.view.from + ms, this.view.to + ms) }

  /** Scale the visible span by `factor` around `time`. Zooming at the right edge preserves live mode. */
  zoom(factor, time = this.isLive ? this.view.to : (this.view.from + this.view.to) / 2) {
    const { from, to } = this.view
    this.setRange(time - (time - from) * factor, time + (to - time) * factor, this.isLive && time === to)
  }

  showAll() {
    const { attempts, absences, markers } = this.cluster
    const start = Math.min(attempts.firstStart, markers[0]?.time ?? Infinity)
    if (start === Infinity) return
    const isOngoing = attempts.running().length || absences.some(absence => !absence.end)
    const end = Math.max(this.cluster.lastChange(), isOngoing ? this.cluster.knownUntil() : 0)
    const margin = (end - start) * 0.02
    this.setRange(start - margin, end + margin)
  }

  follow() {
    this.span = Math.min(this.span, MAX_LIVE_SPAN_MS)
    this.isLive = true
    byId('live').ariaPressed = true
    this.requestDraw()
  }

  /** Centre the next failure, wrapping around after the last one. */
  showNextFailure() {
    const { attempts } = this.cluster
    const times = attempts.failures.map(row => attempts.finished[row]).sort((a, b) => a - b)
    const middle = (this.view.from + this.view.to) / 2
    const next = times.find(time => time > middle + 1) ?? times[0]
    if (next !== undefined) this.centre(next)
  }

  /** Highlight a job (0 for none), and scroll to it if it finished before the visible range. */
  select(job) {
    const { attempts } = this.cluster
    let [from, to] = [Infinity, 0]
    for (let row = 0; job && row < attempts.count; row++) {
      if (attempts.job[row] === job) [from, to] = [Math.min(from, attempts.started[row]), Math.max(to, attempts.endTime(row, Infinity))]
    }
    if (to && to < this.view.from) this.setRange(from - (to - from) * 0.02, to + (to - from) * 0.02)
    this.selectedJob = job
    this.requestDraw()
  }

  #bindEvents() {
    const keys = {
      ArrowLeft: () => this.pan(-this.span / 5), ArrowRight: () => this.pan(this.span / 5),
      '+': () => this.zoom(0.5), '-': () => this.zoom(2),
      a: () => this.showAll(), l: () => this.follow(), f: () => this.showNextFailure(),
    }
    this.canvas.addEventListener('keydown', event => {
      const action = keys[event.key.length > 1 ? event.key : event.key.toLowerCase()]
      if (!action || event.ctrlKey || event.metaKey || event.altKey) return
      event.preventDefault()
      action()
    })
    byId('all').onclick = keys.a
    byId('live').onclick = keys.l
    byId('next-failure').onclick = keys.f
    byId('zoom-in').onclick = keys['+']
    byId('zoom-out').onclick = keys['-']
    this.canvas.addEventListener('wheel', event => this.#onWheel(event), { passive: false })
    this.canvas.addEventListener('pointerdown', event => this.#onPointerDown(event))
    this.canvas.addEventListener('pointermove', event => this.#onPointerMove(event))
    this.canvas.addEventListener('pointerup', event => this.#onPointerUp(event))
    this.canvas.addEventListener('pointerleave', () => { byId('tooltip').hidden = true })
    addEventListener('resize', () => this.requestDraw())
    matchMedia('(prefers-color-scheme: dark)').addEventListener('change', () => {
      this.colours = readColours()
      this.requestDraw()
    })
  }

  /** Ctrl+wheel zooms, as does a touchpad pinch, which sends the same event. Vertical scrolling is left alone. */
  #onWheel(event) {
    if (event.ctrlKey || event.metaKey) {
      event.preventDefault()
      this.zoom(Math.exp(event.deltaY / 200), this.#timeAt(event))
    } else if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) {
      event.preventDefault()
      this.pan(event.deltaX / this.renderer.scale)
    }
  }

  #onPointerDown(event) {
    this.drag = { x: event.clientX, from: this.view.from, to: this.view.to, isMoved: false }
    this.canvas.setPointerCapture(event.pointerId)
  }

  #onPointerMove(event) {
    if (!this.drag) return this.#showTooltip(event)
    const pixels = this.drag.x - event.clientX
    this.drag.isMoved ||= Math.abs(pixels) > TOLERANCE_PX
    const ms = pixels / this.renderer.scale
    if (this.drag.isMoved) this.setRange(this.drag.from + ms, this.drag.to + ms)
  }

  #onPointerUp(event) {
    const isClick = this.drag && !this.drag.isMoved
    this.drag = null
    if (!isClick) return
    const row = this.#rowAt(event)
    if (row !== null) navigate(`t${this.cluster.attempts.task[row]}`)
  }

  #showTooltip(event) {
    const tooltip = byId('tooltip')
    const row = this.#rowAt(event)
    tooltip.hidden = row === null
    if (row === null) return
    const { attempts } = this.cluster
    const time = formatDuration(attempts.endTime(row, this.cluster.knownUntil()) - attempts.started[row])
    const attempt = attempts.attempt[row] > 1 ? `, attempt ${attempts.attempt[row]}` : ''
    const job = attempts.job[row] ? ` of j${attempts.job[row]}` : ''
    setText(tooltip, `${attempts.title(row)}\nt${attempts.task[row]}${job}\n${attempts.outcomeLabel(row)} on ${attempts.nodeName(row)}, ${time}${attempt}`)
    tooltip.style.left = `${Math.min(innerWidth - tooltip.offsetWidth - 8, event.clientX + 12)}px`
    tooltip.style.top = `${event.clientY + 16}px`
  }

  #timeAt(event) { return this.view.from + (event.offsetX - gutterWidth()) / this.renderer.scale }

  /** Return the attempt under or near the pointer, preferring failed ones. */
  #rowAt(event) {
    const lane = this.renderer?.layout.lanes.find(({ top, height }) => event.offsetY >= top && event.offsetY < top + height)
    if (!lane || event.offsetX < gutterWidth()) return null
    const { attempts } = this.cluster
    const time = this.#timeAt(event)
    const tolerance = TOLERANCE_PX / this.renderer.scale
    const now = this.cluster.now()
    const hits = (attempts.lanes.get(lane.key) ?? []).filter(row =>
      attempts.started[row] <= time + tolerance && attempts.endTime(row, now) >= time - tolerance)
    const isExact = row => attempts.started[row] <= time && attempts.endTime(row, now) >= time
    return hits.find(row => attempts.category(row) === Category.FAILED) ?? hits.find(isExact) ?? hits[0] ?? null
  }
}
