/** Step-by-step diagrams of recent elections. The server computes the steps. */

import { byId, create, createSvg, setText } from './dom.js'
import { formatDuration, formatTime } from './format.js'

const STEP_INTERVAL_MS = 1_800 // for "Play slowly"
const MIN_STEP_WIDTH = 60 // pixels; steps that do not fit scroll out of view
const HEADER_HEIGHT = 24 // holds the time labels
const LANE_HEIGHT = 18
const ARROWHEAD_SIZE = 7

/** The arrow class per event. Arrows point to the step's peers, or to all other nodes if it has none. */
const ARROW_STYLES = {
  requested_pre_votes: 'pre-vote', pre_voted: 'pre-vote', denied_pre_vote: 'rejected',
  requested_votes: 'vote', voted: 'vote', denied_vote: 'rejected', transfer_started: 'vote',
}

export class ElectionPanel {
  constructor(cluster) {
    this.cluster = cluster
    this.selectedStart = null // identifies the selected election; null follows the latest
    this.step = Infinity // follows the last step as more arrive
    byId('earlier').onclick = () => this.#switchElection(-1)
    byId('later').onclick = () => this.#switchElection(1)
    byId('back').onclick = () => this.#stepBy(-1)
    byId('next').onclick = () => this.#stepBy(1)
    byId('play').onclick = () => this.#play()
    addEventListener('resize', () => this.render())
  }

  render() {
    const { elections } = this.cluster
    byId('election').hidden = !elections.length
    if (!elections.length || !byId('steps').clientWidth) return // the Raft panel may be collapsed
    const index = this.#selectedIndex()
    const election = elections[index]
    const last = election.steps.length - 1
    const step = Math.min(this.step, last)
    const { sentence, rule, source } = election.steps[step]
    // A partitioned minority keeps requesting pre-votes, although the cluster has a leader.
    const outcome = election.is_finished || this.cluster.leader || this.cluster.lostAt ? 'without a winner' : 'in progress'
    const title = election.leader ? `How ${election.leader} became the leader` : `Election ${outcome}`
    setText(byId('election-title'), `${title}, ${formatTime(election.steps[0].at_ms)}`)
    setText(byId('step'), sentence)
    setText(byId('rule'), `${rule} ${source}.`)
    setText(byId('play'), this.timer ? 'Stop' : 'Play slowly')
    byId('earlier').disabled = index === 0
    byId('later').disabled = index === elections.length - 1
    byId('back').disabled = step === 0
    byId('next').disabled = step === last
    const names = this.cluster.nodes.filter(node => node.role === 'voter').map(node => node.name)
    const totalWidth = byId('steps').clientWidth
    const visibleCount = Math.max(1, Math.min(election.steps.length, Math.floor(totalWidth / MIN_STEP_WIDTH)))
    const width = totalWidth / visibleCount
    const renderKey = JSON.stringify([election, step, names, totalWidth, this.cluster.absences, this.cluster.termColour(election.term)])
    if (renderKey === this.renderKey) return
    this.renderKey = renderKey
    byId('lanes').replaceChildren(...names.map(name => create('li', { textContent: name, className: name === election.leader ? 'leader' : '' })))
    byId('steps').replaceChildren(new SequenceDiagram(this.cluster, election, names, width).draw(step, selected => this.#goToStep(selected)))
    byId('steps').scrollLeft = (step - Math.floor(visibleCount / 2)) * width
  }

  #selectedIndex() {
    const index = this.cluster.elections.findIndex(election => election.steps[0].at_ms === this.selectedStart)
    return index < 0 ? this.cluster.elections.length - 1 : index
  }

  #switchElection(offset) {
    const { elections } = this.cluster
    const index = this.#selectedIndex() + offset
    this.selectedStart = index === elections.length - 1 ? null : elections[index].steps[0].at_ms
    this.#goToStep(0)
  }

  #stepBy(offset) {
    const last = this.cluster.elections[this.#selectedIndex()].steps.length - 1
    this.#goToStep(Math.min(this.step, last) + offset)
  }

  /** Show a step and stop playback. */
  #goToStep(step) {
    clearInterval(this.timer)
    this.timer = 0
    this.step = step
    this.render()
  }

  #play() {
    if (this.timer) return this.#goToStep(this.step)
    this.#goToStep(0)
    this.timer = setInterval(() => {
      const last = this.cluster.elections[this.#selectedIndex()].steps.length - 1
      if (this.step >= last) this.#goToStep(last)
      else this.step++
      this.render()
    }, STEP_INTERVAL_MS)
    this.render()
  }
}

/** Draws one election, with a lane per node and a column per step. */
class SequenceDiagram {
  constructor(cluster, election, names, width) {
    Object.assign(this, { cluster, election, names, width })
    this.height = HEADER_HEIGHT + names.length * LANE_HEIGHT
    this.colour = `term-${cluster.termColour(election.term)}`
  }

  draw(selected, onSelect) {
    const { steps } = this.election
    const winningStep = steps.findIndex(step => step.event === 'became_leader')
    const columns = steps.map((step, index) => {
      const column = createSvg('g', { class: index > selected ? 'later' : '', transform: `translate(${index * this.width} 0)` },
        createSvg('rect', { class: index === selected ? 'selected' : 'free', x: 1, y: 0, width: this.width - 2, height: this.height, rx: 6 }),
        this.#drawTime(index), ...this.names.flatMap(name => this.#drawLane(name, index, winningStep)), ...this.#drawMessages(step))
      column.onclick = () => onSelect(index)
      return column
    })
    return createSvg('svg', { width: steps.length * this.width, height: this.height, class: this.colour, 'aria-hidden': true }, ...columns)
  }

  y(name) { return HEADER_HEIGHT + (this.names.indexOf(name) + 0.5) * LANE_HEIGHT }

  #drawTime(index) {
    const { steps } = this.election
    const text = index ? `+${formatDuration(steps[index].at_ms - steps[index - 1].at_ms)}` : '0 ms'
    const element = createSvg('text', { x: this.width / 2, y: 16 })
    element.textContent = text
    return element
  }

  /** Draw a node's lane segment: dotted while unavailable, thick while leader. */
  #drawLane(name, index, winningStep) {
    const { at_ms: time } = this.election.steps[index]
    const y = this.y(name)
    const middle = this.width / 2
    const absence = this.cluster.findAbsence(name, time)
    const isLeader = name === this.election.leader && winningStep >= 0 && index >= winningStep && !absence
    const parts = [createSvg('path', { class: absence ? 'unavailable' : 'lane', d: `M0 ${y}H${this.width}` })]
    if (isLeader) parts.push(createSvg('path', { class: 'leading', d: `M${index === winningStep ? middle : 0} ${y}H${this.width}` }))
    const previousTime = index ? this.election.steps[index - 1].at_ms : time - 1
    if (absence && absence.start > previousTime) {
      const cross = `M${middle - 5} ${y - 5}l10 10m0 -10l-10 10`
      const gap = `M${middle - 3} ${y - 6}v12m6 0v-12`
      parts.push(createSvg('path', { class: 'fault', d: absence.cause === 'down' ? cross : gap }))
    }
    return parts
  }

  /** Draw a step's messages as arrows or, if there are none, mark the acting nodes. */
  #drawMessages({ event, nodes, peers, at_ms: time }) {
    const kind = ARROW_STYLES[event]
    if (event === 'became_follower') return nodes.map(node => this.#drawArrow(peers[0], node, 'vote'))
    if (kind) {
      return nodes.flatMap(node => (peers.length ? peers : this.names).filter(peer => peer !== node)
        .map(peer => this.#drawArrow(node, peer, kind, this.#isDropped(node, peer, time))))
    }
    return nodes.filter(node => !this.cluster.findAbsence(node, time)).map(node =>
      createSvg('circle', { class: event === 'became_leader' ? 'won' : 'actor', cx: this.width / 2, cy: this.y(node), r: event === 'became_leader' ? 5 : 3.5 }))
  }

  /** Return whether a message cannot arrive. Nodes in the same minority still reach each other. */
  #isDropped(from, to, time) {
    const [sender, receiver] = [from, to].map(node => this.cluster.findAbsence(node, time)?.cause)
    return receiver === 'down' || (sender === 'partitioned') !== (receiver === 'partitioned')
  }

  /** Draw an arrow between two nodes. A dropped message stops short. */
  #drawArrow(from, to, kind, isLost) {
    const [x, y] = [this.width * 0.25, this.y(from)]
    const fraction = isLost ? 0.4 : 1
    const [dx, dy] = [this.width * 0.5 * fraction, (this.y(to) - y) * fraction]
    const length = Math.hypot(dx, dy)
    const [along, across] = [[dx / length * ARROWHEAD_SIZE, dy / length * ARROWHEAD_SIZE], [-dy / length * ARROWHEAD_SIZE / 2, dx / length * ARROWHEAD_SIZE / 2]]
    const head = isLost ? '' : `M${x + dx - along[0] + across[0]} ${y + dy - along[1] + across[1]}L${x + dx} ${y + dy}` +
      `L${x + dx - along[0] - across[0]} ${y + dy - along[1] - across[1]}z`
    return createSvg('g', { class: isLost ? 'rejected' : kind }, createSvg('path', { class: 'line', d: `M${x} ${y}l${dx} ${dy}` }),
      createSvg('path', { class: 'head', d: head }))
  }
}
