/** Canvas rendering for the timeline: a lane per slot, a bar per attempt, and node events. */

import { Category, jobColour, laneKey } from './attempts.js'
import { formatDuration, formatTime } from './format.js'

const HEADER_HEIGHT = 42 // two rows of marker labels
const AXIS_HEIGHT = 26
const LANES_HEIGHT = 360 // shared by all lanes
const MIN_NODE_HEIGHT = 8 // a node's lanes shrink no further, so that its name stays readable
const RIGHT_MARGIN = 12
const LEADER_LINE = 5
const MIN_BAR_WIDTH = 2.5 // pixels; narrower bars are binned
const FONT = '12px Inter, system-ui, sans-serif'
const TICKS_MS = [
  1, 2, 5, 10, 20, 50, 100, 200, 500, 1e3, 2e3, 5e3, 1e4, 3e4, 6e4, 3e5, 6e5, 18e5, 36e5, 108e5, 216e5, 864e5,
]

/** Return progressively shorter forms of a sweep label, ending with suffixes, where values usually differ. */
function abbreviate(label) {
  const bare = label.replace(/\S*[=/](?=\S)/g, '')
  const stem = bare.replace(/(\.[a-z]\w*)+$/, '')
  return [label, label.replace(/\S+?=/g, ''), bare, stem, ...label.includes('=') ? [] : [12, 8, 5].map(length => `…${stem.slice(-length)}`)]
}

/** Read the canvas palette from the CSS custom properties. */
export function readColours() {
  const style = getComputedStyle(document.documentElement)
  const read = name => style.getPropertyValue(`--${name}`).trim()
  return {
    ...Object.fromEntries(['panel', 'line', 'hover', 'text', 'muted', 'lost', 'failed'].map(name => [name, read(name)])),
    terms: [0, 1, 2].map(position => read(`term-${position}`)),
    jobs: [0, 1, 2, 3].map(position => read(`job-${position}`)),
    categories: {
      [Category.CANCELLED]: read('cancelled'), [Category.SUCCEEDED]: read('succeeded'), [Category.RUNNING]: read('running'),
      [Category.LOST]: read('lost'), [Category.FAILED]: read('failed'),
    },
  }
}

/** Resize and clear a canvas, and return a context scaled to CSS pixels. */
export function prepareCanvas(canvas, height) {
  const scale = devicePixelRatio || 1
  const width = canvas.clientWidth
  if (canvas.width !== Math.round(width * scale) || canvas.height !== Math.round(height * scale)) {
    canvas.width = Math.round(width * scale)
    canvas.height = Math.round(height * scale)
    canvas.style.height = `${height}px`
  }
  const context = canvas.getContext('2d')
  context.setTransform(scale, 0, 0, scale, 0, 0)
  context.clearRect(0, 0, width, height)
  context.font = FONT
  context.textBaseline = 'middle'
  return context
}

/** Return the width of the left gutter, which holds the node names. */
export const gutterWidth = () => (innerWidth < 640 ? 34 : 132)

/** Compute the vertical positions of all lanes and their per-node groups. */
export function layOutLanes(cluster) {
  const lanes = new Map()
  for (const { name, slots } of cluster.nodes) {
    for (let slot = 0; slot < slots; slot++) lanes.set(laneKey(name, slot), { node: name, slot })
  }
  for (const [key, rows] of cluster.attempts.lanes) {
    if (!lanes.has(key)) lanes.set(key, { node: cluster.attempts.nodeName(rows[0]), slot: cluster.attempts.slot[rows[0]] })
  }
  const sorted = [...lanes].map(([key, lane]) => ({ key, ...lane })).sort((a, b) =>
    a.node.localeCompare(b.node, 'en', { numeric: true }) || a.slot - b.slot)
  const height = Math.max(2, Math.min(innerWidth < 640 ? 12 : 18, Math.floor(LANES_HEIGHT / Math.max(1, sorted.length))))
  const laneCounts = new Map()
  for (const { node } of sorted) laneCounts.set(node, (laneCounts.get(node) ?? 0) + 1)
  const groups = new Map()
  let y = HEADER_HEIGHT
  for (const lane of sorted) {
    if (!groups.has(lane.node)) {
      if (groups.size) y += height > 12 ? 9 : 7
      groups.set(lane.node, { top: y, height: LEADER_LINE + 1 })
      y += LEADER_LINE + 1
    }
    lane.top = y
    // With hundreds of slots, a lane can be thinner than a pixel.
    lane.height = Math.min(height, Math.max(LANES_HEIGHT / sorted.length, MIN_NODE_HEIGHT / laneCounts.get(lane.node)))
    y += lane.height
    groups.get(lane.node).height += lane.height
  }
  y = Math.round(y)
  return { lanes: sorted, groups, bottom: y + 3, height: y + AXIS_HEIGHT }
}

export class TimelineRenderer {
  /**
   * @param view the visible time range: {from, to}
   * @param selectedJob the id of the highlighted job, or 0
   */
  constructor(canvas, cluster, view, colours, selectedJob) {
    Object.assign(this, { cluster, view, colours, selectedJob })
    this.layout = layOutLanes(cluster)
    this.context = prepareCanvas(canvas, this.layout.height)
    this.left = gutterWidth()
    this.width = Math.max(1, Math.round(canvas.clientWidth - this.left - RIGHT_MARGIN))
    this.scale = this.width / (view.to - view.from)
    this.now = cluster.knownUntil()
    this.untitled = new Set() // tasks whose bars could fit a title that has not been fetched
    this.stripes = createHatching(this.context, colours.lost)
  }

  x(time) { return this.left + (time - this.view.from) * this.scale }

  /** Clip a time range to the view and return [x, width]. The width is <= 0 if it is off-screen. */
  span(start, end) {
    const from = Math.max(this.left, this.x(start))
    return [from, Math.min(this.left + this.width, this.x(end ?? this.now)) - from]
  }

  draw() {
    const { context, layout } = this
    this.drawAxis()
    context.save()
    context.beginPath()
    context.rect(this.left, 0, this.width + RIGHT_MARGIN, layout.height)
    context.clip()
    this.drawGaps()
    this.drawLeaders()
    this.drawAbsences()
    for (const lane of layout.lanes) this.drawLane(lane)
    this.drawAbsenceLabels()
    this.drawMarkers()
    context.restore()
    this.drawNames()
  }

  termColour(term) { return this.colours.terms[this.cluster.termColour(term)] }

  drawAxis() {
    const { context, colours, layout: { bottom }, view } = this
    const tick = TICKS_MS.find(ms => ms * this.scale > 90) ?? TICKS_MS.at(-1)
    context.textAlign = 'center'
    for (let time = Math.ceil(view.from / tick) * tick; time <= view.to; time += tick) {
      const x = Math.round(this.x(time)) + 0.5
      context.fillStyle = colours.line
      context.fillRect(x, HEADER_HEIGHT - 4, 1, bottom - HEADER_HEIGHT + 8)
      context.fillStyle = colours.muted
      const text = tick < 1000 ? `${formatTime(time).slice(3)}.${String(new Date(time).getMilliseconds()).padStart(3, '0')}` : formatTime(time)
      if (x > this.left + 20 && x < this.left + this.width - 20) context.fillText(text, x, bottom + 14)
    }
  }

  drawGaps() {
    const { context, colours, layout: { bottom } } = this
    context.fillStyle = colours.text
    context.globalAlpha = 0.1
    for (const gap of this.cluster.gaps) {
      const [x, width] = this.span(gap.start, gap.end)
      if (width > 0) context.fillRect(x, HEADER_HEIGHT - 4, Math.max(1, width), bottom - HEADER_HEIGHT + 4)
    }
    context.globalAlpha = 1
  }

  drawLeaders() {
    for (const tenure of this.cluster.leaderships) {
      const group = this.layout.groups.get(tenure.node)
      const [x, width] = this.span(tenure.start, tenure.end)
      if (!group || width <= 0) continue
      this.context.fillStyle = this.termColour(tenure.term)
      this.context.fillRect(x, group.top, Math.max(2, width), LEADER_LINE - 1)
    }
  }

  drawAbsences() {
    this.context.fillStyle = this.colours.hover
    for (const absence of this.cluster.absences) {
      const group = this.layout.groups.get(absence.node)
      const [x, width] = this.span(absence.start, absence.end)
      if (group && width > 0) this.context.fillRect(x, group.top + LEADER_LINE, width, group.height - LEADER_LINE)
    }
  }

  drawAbsenceLabels() {
    const { context, colours } = this
    context.textAlign = 'right'
    for (const absence of this.cluster.absences) {
      const group = this.layout.groups.get(absence.node)
      const [x, width] = this.span(absence.start, absence.end)
      const text = `${absence.cause} ${formatDuration((absence.end ?? this.now) - absence.start)}`
      const textWidth = context.measureText(text).width
      if (!group || absence.isEndUnknown || width < textWidth + 16) continue
      const right = x + width - 8
      const middle = group.top + LEADER_LINE + (group.height - LEADER_LINE) / 2
      context.fillStyle = colours.panel
      context.beginPath()
      context.roundRect(right - textWidth - 5, middle - 9, textWidth + 10, 18, 4)
      context.fill()
      context.fillStyle = colours.text
      context.fillText(text, right, middle + 1)
    }
  }

  /** Draw wide bars individually and bin narrow ones, so that 100,000 attempts need few draw calls per lane. */
  drawLane(lane) {
    const { attempts } = this.cluster
    const { from, to } = this.view
    const rows = attempts.lanes.get(lane.key) ?? []
    const bins = new PixelBins(this.width)
    const isAway = this.cluster.isAway(lane.node)
    for (let position = findFirstVisible(attempts, rows, from); position < rows.length; position++) {
      const row = rows[position]
      if (attempts.started[row] > to) break
      const start = (attempts.started[row] - from) * this.scale
      const end = (attempts.endTime(row, this.now) - from) * this.scale
      if (end < 0) continue
      // Show the attempt as lost immediately, although the cluster waits for the node's lease to expire.
      const category = isAway && attempts.isRunning(row) ? Category.LOST : attempts.category(row)
      if (end - start < MIN_BAR_WIDTH) bins.add(start, end, category, attempts.job[row])
      else this.drawBar(lane, row, start, end, category)
    }
    bins.draw(this, lane)
  }

  colour(category, job) { return category === Category.SUCCEEDED ? this.colours.jobs[jobColour(job)] : this.colours.categories[category] }

  opacity(job) { return this.selectedJob && job !== this.selectedJob ? 0.2 : 1 }

  drawBar(lane, row, start, end, category) {
    const { context, colours } = this
    const x = this.left + Math.max(0, start)
    const width = Math.min(this.width, end) - Math.max(0, start)
    const gap = lane.height > 6 ? 1 : 0
    const inset = category === Category.FAILED || !gap ? 0 : 2 // failed bars are taller
    const job = this.cluster.attempts.job[row]
    context.globalAlpha = this.opacity(job)
    context.fillStyle = category === Category.LOST ? this.stripes : this.colour(category, job)
    context.beginPath()
    context.roundRect(x, lane.top + inset, Math.max(1, width - gap), lane.height - gap - inset, width > 5 && gap ? 2 : 0)
    context.fill()
    if (category === Category.LOST && gap) {
      context.strokeStyle = colours.lost
      context.strokeRect(x + 0.5, lane.top + inset + 0.5, Math.max(1, width - 2), lane.height - inset - 2)
    } else if (width > 34 && lane.height > 14) {
      this.drawTitle(row, x, width, lane, category)
    }
    context.globalAlpha = 1
  }

  drawTitle(row, x, width, lane, category) {
    const { attempts } = this.cluster
    const task = attempts.task[row]
    if (!attempts.titles.has(task)) this.untitled.add(task)
    const label = attempts.labels.get(task)
    // Brackets distinguish an array index from a sweep value.
    const index = attempts.index[row] < 0 ? [] : [`[${attempts.index[row]}]`]
    const labels = label ? abbreviate(label) : [attempts.title(row), ...index]
    const text = labels.find(option => this.context.measureText(option).width <= width - 10)
    if (!text) return
    this.context.textAlign = 'left'
    this.context.fillStyle = category === Category.RUNNING || category === Category.CANCELLED ? '#1c1e23' : '#fff'
    this.context.fillText(text, x + 5, lane.top + lane.height / 2 + 1)
  }

  /** Draw fault labels in the upper row and election labels in the lower one, skipping any that overlap. */
  drawMarkers() {
    const { context, colours, layout: { bottom } } = this
    const rowEnds = [-Infinity, -Infinity]
    const labels = []
    for (const marker of this.cluster.markers) {
      const x = Math.round(this.x(marker.time))
      if (x < this.left - 1 || x > this.left + this.width) continue
      const row = marker.term === null ? 0 : 1
      context.fillStyle = row ? this.termColour(marker.term) : colours.text
      context.fillRect(x, 16 + row * 16, 1 + row, bottom - 16 - row * 16)
      const width = context.measureText(marker.text).width
      const start = x + width + 8 > this.left + this.width + RIGHT_MARGIN ? x - width - 10 : x + 5
      if (start < rowEnds[row]) continue
      rowEnds[row] = start + width + 8
      labels.push([marker.text, start, 9 + row * 17, width])
    }
    context.textAlign = 'left'
    for (const [text, x, y, width] of labels) {
      context.fillStyle = colours.panel
      context.fillRect(x - 2, y - 8, width + 4, 16)
      context.fillStyle = colours.text
      context.fillText(text, x, y + 1)
    }
  }

  /** Draw each node's name, and its state at the end of the visible range. */
  drawNames() {
    const { context, colours, cluster, view: { to } } = this
    const isPresent = to >= cluster.lastChange()
    const leader = isPresent ? cluster.leader : cluster.leaderships.findLast(tenure => tenure.start <= to && (!tenure.end || tenure.end > to))?.node
    context.textAlign = 'left'
    for (const [name, group] of this.layout.groups) {
      const y = group.top + LEADER_LINE + (group.height - LEADER_LINE) / 2
      const absence = cluster.findAbsence(name, to)
      const node = cluster.nodes.find(node => node.name === name)
      context.fillStyle = colours.text
      context.font = `${name === leader ? '600 ' : ''}${FONT}`
      context.fillText(name, this.left < 100 ? 12 : 16, y)
      context.font = FONT
      const fault = (isPresent && node?.state) || absence?.cause
      context.fillStyle = fault ? colours.failed : colours.muted
      const text = fault || (name === leader ? 'leader' : node?.notes[0] ?? '')
      if (this.left > 100) context.fillText(text, 56, y, this.left - 58)
    }
  }
}

/** Binary-search for the first potentially visible row: the last one that starts before `from`. */
export function findFirstVisible(attempts, rows, from) {
  let low = 0
  let high = rows.length
  while (low < high) {
    const middle = (low + high) >> 1
    if (attempts.started[rows[middle]] < from) low = middle + 1
    else high = middle
  }
  return Math.max(0, low - 1)
}

/** Aggregates a lane's narrow bars per pixel. Each pixel takes the colour of its worst outcome. */
class PixelBins {
  constructor(width) {
    this.width = width
    this.coverage = null
  }

  add(start, end, category, job) {
    this.coverage ??= new Float32Array(this.width + 1)
    this.worst ??= new Uint8Array(this.width + 1)
    this.jobs ??= new Float64Array(this.width + 1)
    const pixel = Math.min(this.width, Math.max(0, Math.floor(start)))
    if (category >= this.worst[pixel]) this.jobs[pixel] = job
    this.coverage[pixel] += Math.max(0.12, end - start)
    this.worst[pixel] = Math.max(this.worst[pixel], category)
  }

  draw(renderer, lane) {
    if (!this.coverage) return
    const { context, left } = renderer
    const inset = lane.height > 6 ? 2 : 0
    for (let pixel = 0; pixel <= this.width;) {
      const category = this.worst[pixel]
      const opacity = quantizeOpacity(this.coverage[pixel])
      const job = this.jobs[pixel]
      let end = pixel + 1
      while (end <= this.width && this.worst[end] === category && this.jobs[end] === job && quantizeOpacity(this.coverage[end]) === opacity) end++
      if (category && category !== Category.FAILED) {
        context.fillStyle = renderer.colour(category, job)
        context.globalAlpha = opacity * renderer.opacity(job)
        context.fillRect(left + pixel, lane.top + inset, end - pixel, Math.max(1, lane.height - inset - 1))
      }
      pixel = end
    }
    context.globalAlpha = 1
    context.fillStyle = renderer.colours.failed
    for (let pixel = 0; pixel <= this.width; pixel++) {
      if (this.worst[pixel] === Category.FAILED) context.fillRect(left + pixel - 0.5, lane.top, 2, Math.max(1, lane.height - 1))
    }
  }
}

/** Quantize opacity to four levels, so that runs of equal pixels can be drawn together. */
const quantizeOpacity = coverage => (coverage ? Math.min(1, 0.25 + Math.ceil(coverage * 3) * 0.25) : 0)

function createHatching(context, colour) {
  const tile = document.createElement('canvas')
  tile.width = tile.height = 6
  const tileContext = tile.getContext('2d')
  tileContext.strokeStyle = colour
  tileContext.lineWidth = 1.6
  for (const x of [-3, 3, 9]) {
    tileContext.beginPath()
    tileContext.moveTo(x - 3, 6)
    tileContext.lineTo(x + 3, 0)
    tileContext.stroke()
  }
  return context.createPattern(tile, 'repeat')
}
