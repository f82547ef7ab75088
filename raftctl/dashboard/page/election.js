/** The latest elections, step by step. The server decides what the steps are; this module draws them. */

import { create, find, write } from './elements.js'
import { clock, duration } from './words.js'

const SLOW_MS = 1_800 // how long "Play slowly" shows each step
const NARROWEST = 60 // pixels of a step; if there is no space for all of them, some are hidden
const TOP = 24 // the times
const LANE = 18
const HEAD = 7 // the size of an arrowhead

/** What goes from the nodes of a step to its peers, or to all others if it has none. */
const MESSAGES = {
  asks_for_pre_votes: 'question', pre_voted: 'question', refused_pre_vote: 'refusal',
  asks_for_votes: 'vote', voted: 'vote', refused_vote: 'refusal', transfer_started: 'vote',
}

export class Elections {
  constructor(cluster) {
    this.cluster = cluster
    this.chosen = null // the first time of the chosen election; null for the latest one
    this.step = Infinity // the last step, also if more are added
    find('earlier').onclick = () => this.#choose(-1)
    find('later').onclick = () => this.#choose(1)
    find('back').onclick = () => this.#move(-1)
    find('next').onclick = () => this.#move(1)
    find('play').onclick = () => this.#play()
    addEventListener('resize', () => this.show())
  }

  show() {
    const { elections } = this.cluster
    find('election').hidden = !elections.length
    if (!elections.length || !find('steps').clientWidth) return // Raft may be folded
    const position = this.#position()
    const election = elections[position]
    const last = election.steps.length - 1
    const step = Math.min(this.step, last)
    const { sentence, rule, source } = election.steps[step]
    const title = election.leader ? `How ${election.leader} became the leader` : 'The nodes choose a leader'
    write(find('election-title'), `${title}, ${clock(election.steps[0].at_ms)}`)
    write(find('step'), sentence)
    write(find('rule'), `${rule} ${source}.`)
    write(find('play'), this.timer ? 'Stop' : 'Play slowly')
    find('earlier').disabled = position === 0
    find('later').disabled = position === elections.length - 1
    find('back').disabled = step === 0
    find('next').disabled = step === last
    const names = this.cluster.nodes.filter(node => node.role === 'voter').map(node => node.name)
    const space = find('steps').clientWidth
    const visible = Math.max(1, Math.min(election.steps.length, Math.floor(space / NARROWEST)))
    const width = space / visible
    const shown = JSON.stringify([election, step, names, space, this.cluster.absences, this.cluster.termColour(election.term)])
    if (shown === this.shown) return
    this.shown = shown
    find('lanes').replaceChildren(...names.map(name => create('li', { textContent: name, className: name === election.leader ? 'leads' : '' })))
    find('steps').replaceChildren(new Drawing(this.cluster, election, names, width).draw(step, chosen => this.#go(chosen)))
    find('steps').scrollLeft = (step - Math.floor(visible / 2)) * width
  }

  #position() {
    const position = this.cluster.elections.findIndex(one => one.steps[0].at_ms === this.chosen)
    return position < 0 ? this.cluster.elections.length - 1 : position
  }

  #choose(by) {
    const { elections } = this.cluster
    const position = this.#position() + by
    this.chosen = position === elections.length - 1 ? null : elections[position].steps[0].at_ms
    this.#go(0)
  }

  #move(by) {
    const last = this.cluster.elections[this.#position()].steps.length - 1
    this.#go(Math.min(this.step, last) + by)
  }

  /** Show a step, and stop playing. */
  #go(step) {
    clearInterval(this.timer)
    this.timer = 0
    this.step = step
    this.show()
  }

  #play() {
    if (this.timer) return this.#go(this.step)
    this.#go(0)
    this.timer = setInterval(() => {
      const last = this.cluster.elections[this.#position()].steps.length - 1
      if (this.step >= last) this.#go(last)
      else this.step++
      this.show()
    }, SLOW_MS)
    this.show()
  }
}

/** Draws one election: a lane for each node, a column for each step. */
class Drawing {
  constructor(cluster, election, names, width) {
    Object.assign(this, { cluster, election, names, width })
    this.height = TOP + names.length * LANE
    this.colour = `term-${cluster.termColour(election.term)}`
  }

  draw(chosen, choose) {
    const { steps } = this.election
    const won = steps.findIndex(step => step.event === 'leads')
    const columns = steps.map((step, position) => {
      const column = shape('g', { class: position > chosen ? 'later' : '', transform: `translate(${position * this.width} 0)` },
        shape('rect', { class: position === chosen ? 'chosen' : 'free', x: 1, y: 0, width: this.width - 2, height: this.height, rx: 6 }),
        this.#time(position), ...this.names.flatMap(name => this.#lane(name, position, won)), ...this.#messages(step))
      column.onclick = () => choose(position)
      return column
    })
    return shape('svg', { width: steps.length * this.width, height: this.height, class: this.colour, 'aria-hidden': true }, ...columns)
  }

  y(name) { return TOP + (this.names.indexOf(name) + 0.5) * LANE }

  #time(position) {
    const { steps } = this.election
    const text = position ? `+${duration(steps[position].at_ms - steps[position - 1].at_ms)}` : '0 ms'
    const element = shape('text', { x: this.width / 2, y: 16 })
    element.textContent = text
    return element
  }

  /** Draw the line of a node within one column: dotted while it is away, thick while it leads. */
  #lane(name, position, won) {
    const { at_ms: at } = this.election.steps[position]
    const y = this.y(name)
    const middle = this.width / 2
    const away = this.cluster.absence(name, at)
    const leads = name === this.election.leader && won >= 0 && position >= won && !away
    const parts = [shape('path', { class: away ? 'away' : 'lane', d: `M0 ${y}H${this.width}` })]
    if (leads) parts.push(shape('path', { class: 'leading', d: `M${position === won ? middle : 0} ${y}H${this.width}` }))
    const before = position ? this.election.steps[position - 1].at_ms : at - 1
    if (away && away.start > before) {
      const cross = `M${middle - 5} ${y - 5}l10 10m0 -10l-10 10`
      const gap = `M${middle - 3} ${y - 6}v12m6 0v-12`
      parts.push(shape('path', { class: 'fault', d: away.why === 'down' ? cross : gap }))
    }
    return parts
  }

  /** Draw the messages of a step as arrows. If nothing is sent, mark the nodes that do something. */
  #messages({ event, nodes, peers, at_ms: at }) {
    const kind = MESSAGES[event]
    if (event === 'follows') return nodes.map(node => this.#arrow(peers[0], node, 'vote'))
    if (kind) {
      return nodes.flatMap(node => (peers.length ? peers : this.names).filter(peer => peer !== node)
        .map(peer => this.#arrow(node, peer, kind, this.cluster.absence(peer, at))))
    }
    return nodes.filter(node => !this.cluster.absence(node, at)).map(node =>
      shape('circle', { class: event === 'leads' ? 'won' : 'does', cx: this.width / 2, cy: this.y(node), r: event === 'leads' ? 5 : 3.5 }))
  }

  /** Draw an arrow between two nodes. A message that is lost ends on its way. */
  #arrow(from, to, kind, isLost) {
    const [x, y] = [this.width * 0.25, this.y(from)]
    const part = isLost ? 0.4 : 1
    const [dx, dy] = [this.width * 0.5 * part, (this.y(to) - y) * part]
    const length = Math.hypot(dx, dy)
    const [along, across] = [[dx / length * HEAD, dy / length * HEAD], [-dy / length * HEAD / 2, dx / length * HEAD / 2]]
    const head = isLost ? '' : `M${x + dx - along[0] + across[0]} ${y + dy - along[1] + across[1]}L${x + dx} ${y + dy}` +
      `L${x + dx - along[0] - across[0]} ${y + dy - along[1] - across[1]}z`
    return shape('g', { class: isLost ? 'refusal' : kind }, shape('path', { class: 'line', d: `M${x} ${y}l${dx} ${dy}` }),
      shape('path', { class: 'head', d: head }))
  }
}

function shape(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag)
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value)
  element.append(...children)
  return element
}
