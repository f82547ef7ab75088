/** One task, one node or one picture, in the place of the list of tasks. */

import { act, isLive, request, texts } from './connection.js'
import { create, find, write } from './elements.js'
import { drawTile, emptyPicture, isTile } from './picture.js'
import { duration } from './words.js'

const PICTURES = { '\x89PNG': 'image/png', '\xff\xd8\xff': 'image/jpeg', GIF8: 'image/gif' }
const LONGEST_OUTPUT = 100_000 // characters
const LONGEST_RESULT = 10_000
const TILES_AT_ONCE = 4 // browsers open six connections to a server, and the messages need one

export class Chosen {
  /** @param attempt carries out a request, and shows its error */
  constructor(cluster, attempt) {
    Object.assign(this, { cluster, attempt })
    this.box = find('chosen')
    document.addEventListener('keydown', event => { if (event.key === 'Escape') this.close() })
  }

  close() {
    if (this.box.hidden) return
    this.stop?.abort()
    this.box.hidden = true
    find('tasks').hidden = false
    this.returnTo?.focus()
  }

  async openTask(number) {
    const id = `t${number}`
    const task = isLive ? await (await request(`/tasks/${id}`)).json() : this.cluster.task(number)
    const cancels = !task.finished_at
    const button = create('button', { textContent: cancels ? 'Cancel' : 'Retry', hidden: !this.cluster.mayChange(task.owner) })
    button.onclick = () => this.attempt(button, () => act(cancels ? '/cancel' : '/retry', [id]))
    const signal = this.#open(`${task.title} ${id}`, button)
    const why = task.reason ?? task.waits
    if (why) this.box.append(create('p', { textContent: why, className: task.state === 'failed' ? 'bad' : '' }))
    if (task.attempts.length) this.box.append(table(task.attempts.map(describeAttempt)))
    if (!isLive || task.hidden) {
      const text = isLive ? `It belongs to ${task.owner || 'another owner'}, so you cannot read its output and its result.` : 'A recording has no output and no results.'
      this.box.append(create('p', { textContent: text, className: 'soft' }))
      return
    }
    if (task.state === 'succeeded') {
      await this.#showResult(id, signal).catch(error => {
        if (signal.aborted) throw error
        this.box.append(create('p', { textContent: error.message }))
      })
    }
    if (task.attempts.length) await this.#showOutput(id, signal)
  }

  async openNode(name) {
    const node = this.cluster.nodes.find(one => one.name === name)
    if (!node) throw new Error(`${name} does not belong to the cluster any more`)
    const info = isLive && node.health === 'up' ? await (await request(`/nodes/${name}`)).json() : null
    const actions = node.eligibility === 'ready' ? { cordoned: 'Cordon', draining: 'Drain' } : { ready: 'Give it tasks again' }
    const buttons = Object.entries(actions).map(([action, text]) => {
      const button = create('button', { textContent: text, hidden: !this.cluster.isOperator })
      button.onclick = () => this.attempt(button, async () => {
        await act(`/nodes/${name}/${action}`)
        this.close()
      })
      return button
    })
    this.#open(name, ...buttons)
    this.box.append(table([
      ['State', node.health === 'up' ? node.eligibility : node.health],
      ['Slots', `${node.slots - node.slots_free} of ${node.slots} busy`],
      ...(node.free ?? []).map(([what, text]) => [`Free ${what}`, text]),
      ...(info ? [
        ['Raft', info.raft_role],
        ['Disk', info.disk_full ? 'full' : `the last write took ${duration(info.fsync_ms)}`],
        ['Address', info.address],
        ['Version', info.version],
      ] : []),
    ]))
  }

  /** Show the picture of a job that renders. `update` adds the tiles that are ready. */
  openPicture(job) {
    const signal = this.#open(`${job.title} j${job.id}`)
    const canvas = emptyPicture()
    this.box.append(canvas)
    this.picture = { job: job.id, canvas, signal, drawn: new Set() }
    return this.update()
  }

  async update() {
    const { picture } = this
    if (!picture || picture.isBusy || picture.signal.aborted) return
    picture.isBusy = true
    try {
      for (let tasks = this.#missingTiles(picture); tasks.length; tasks = this.#missingTiles(picture)) {
        await Promise.all(tasks.slice(0, TILES_AT_ONCE).map(async task => {
          picture.drawn.add(task) // also if it fails: a lost result would be requested for ever
          drawTile(picture.canvas, await readResult(`t${task}`, picture.signal))
        }))
      }
    } finally {
      picture.isBusy = false
    }
  }

  #missingTiles({ job, drawn }) {
    return this.cluster.attempts.succeededTasks(job).filter(task => !drawn.has(task))
  }

  /** Show an empty box with a title. Return what ends its requests when it is closed. */
  #open(title, ...buttons) {
    this.stop?.abort()
    this.stop = new AbortController()
    if (this.box.hidden) this.returnTo = document.activeElement
    const close = create('button', { textContent: 'All tasks', onclick: () => this.close() })
    this.box.replaceChildren(create('div', { className: 'bar' }, create('h2', { textContent: title }), ...buttons, close))
    this.box.hidden = false
    find('tasks').hidden = true
    close.focus({ preventScroll: true })
    return this.stop.signal
  }

  async #showResult(id, signal) {
    const data = await readResult(id, signal)
    const start = String.fromCharCode(...new Uint8Array(data.slice(0, 4)))
    const type = Object.entries(PICTURES).find(([mark]) => start.startsWith(mark))?.[1]
    if (isTile(data)) {
      const canvas = emptyPicture()
      drawTile(canvas, data)
      this.box.append(canvas)
    } else if (type) {
      const source = URL.createObjectURL(new Blob([data], { type }))
      this.box.append(create('img', { src: source, alt: `Result of ${id}`, onload: () => URL.revokeObjectURL(source) }))
    } else if (data.byteLength) {
      const text = new TextDecoder().decode(data.slice(0, LONGEST_RESULT))
      this.box.append(create('p', { textContent: 'Result', className: 'soft' }), create('pre', { textContent: text, tabIndex: 0 }))
    }
  }

  /** Show what the task has written, and continue while it runs. */
  async #showOutput(id, signal) {
    const output = create('pre', { textContent: 'no output', tabIndex: 0, ariaLabel: 'Output' })
    this.box.append(output)
    let text = ''
    for await (const more of texts(`/tasks/${id}/output`, signal)) {
      text = (text + more).slice(-LONGEST_OUTPUT)
      write(output, text)
      output.scrollTop = output.scrollHeight
    }
  }
}

const readResult = async (id, signal) => (await request(`/tasks/${id}/result`, { signal })).arrayBuffer()

function describeAttempt({ number, outcome, node, slot, started_at: start, ended_at: end }) {
  const time = start && end ? duration(new Date(end) - new Date(start)) : ''
  return [`Attempt ${number}`, outcome.replaceAll('_', ' '), `${node}, slot ${slot}`, time]
}

function table(rows) {
  const cells = row => row.map(text => create('td', { textContent: text ?? '' }))
  return create('table', {}, create('tbody', {}, ...rows.map(row => create('tr', {}, ...cells(row)))))
}
