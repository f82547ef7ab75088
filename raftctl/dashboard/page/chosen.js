/** One task, one node or one picture, in the place of the list of tasks. */

import { attempt, cancel, retry } from './actions.js'
import { act, get, isLive, request, texts } from './connection.js'
import { create, find, go, link, write } from './elements.js'
import { Refresher } from './refresher.js'
import { count, date, duration } from './words.js'

const PICTURES = { '\x89PNG': 'image/png', '\xff\xd8\xff': 'image/jpeg', GIF8: 'image/gif' }
const LONGEST_OUTPUT = 100_000 // characters
const LONGEST_RESULT = 10_000
const LOWEST_PICTURE = 280 // pixels
const HEADER_BYTES = 76 // of a tile; `raftd/tasks/render/tile.py` documents its format
const TRY_AGAIN_MS = 1_000
const TILES_AT_ONCE = 4 // browsers open six connections to a server, and the messages need one

export class Chosen {
  /** @param leave called when the user closes the box */
  constructor(cluster, leave) {
    Object.assign(this, { cluster, leave })
    this.box = find('chosen')
    document.addEventListener('keydown', event => {
      if (event.key === 'Escape' && !this.box.hidden && !find('question').open) leave()
    })
  }

  /** Close the box. Return whether it was open. */
  close() {
    if (this.box.hidden) return false
    this.stop?.abort()
    this.box.hidden = true
    find('tasks').hidden = false
    this.returnTo?.focus()
    return true
  }

  /** Note that the cluster has changed. See `Refresher.expire`. */
  expire(isUrgent) { if (!this.stop?.signal.aborted) this.refresher?.expire(isUrgent) }

  /** Show a task, and keep it up to date. */
  openTask(number) {
    const id = `t${number}`
    const button = create('button', { hidden: true })
    const signal = this.#open(id, button)
    const [facts, result, output] = [create('div'), create('div'), create('div')]
    this.box.append(facts, result, output)
    const showIn = part => error => { if (!signal.aborted) part.replaceChildren(create('p', { textContent: error.message })) }
    let before = null
    this.refresher = new Refresher(async replaced => {
      const task = isLive ? await get(`/tasks/${id}`, {}, signal) : this.cluster.task(number)
      if (signal.aborted || replaced.aborted || JSON.stringify(task) === JSON.stringify(before)) return
      write(this.box.querySelector('h2'), `${id}: ${task.title}`)
      facts.replaceChildren(...describeTask(task))
      write(button, task.finished_at ? 'Retry' : 'Cancel')
      button.hidden = !this.cluster.mayChange(task.owner) || Boolean(task.cron && task.finished_at)
      button.onclick = () => attempt(button, () => (task.finished_at ? retry([id], go) : cancel([id])))
      if (isLive && !task.hidden) {
        if (task.state === 'succeeded' && before?.state !== task.state) this.#showResult(result, task, signal).catch(showIn(result))
        if (task.attempts.length && !before?.attempts.length) this.#showOutput(output, id, signal).catch(showIn(output))
      }
      if (!before) this.box.scrollIntoView({ block: 'nearest' })
      before = task
    }, error => {
      before = null
      showIn(facts)(error)
    })
    this.refresher.restart()
  }

  async openNode(name) {
    const node = this.cluster.nodes.find(one => one.name === name)
    if (!node) throw new Error(`${name} does not belong to the cluster any more`)
    const info = isLive && node.health === 'up' ? await get(`/nodes/${name}`) : null
    const actions = node.eligibility === 'ready' ? { cordoned: 'Cordon', draining: 'Drain' } : { ready: 'Give it tasks again' }
    const buttons = Object.entries(actions).map(([action, text]) => {
      const button = create('button', { textContent: text, hidden: !this.cluster.isOperator })
      button.onclick = () => attempt(button, async () => {
        await act(`/nodes/${name}/${action}`)
        this.leave()
        return [`${name} is ${action}.`]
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
    const signal = this.#open(`j${job.id}: ${job.title}`)
    const canvas = emptyPicture()
    this.box.append(canvas)
    const room = Math.max(LOWEST_PICTURE, innerHeight - canvas.getBoundingClientRect().top - 16)
    canvas.style.height = `${Math.min(room, canvas.parentNode.clientWidth)}px`
    this.box.scrollIntoView({ block: 'nearest' })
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
    this.refresher = null
    if (this.box.hidden) this.returnTo = document.activeElement
    const close = create('button', { textContent: 'All tasks', onclick: this.leave })
    this.box.replaceChildren(create('div', { className: 'bar' }, create('h2', { textContent: title }), ...buttons, close))
    this.box.hidden = false
    find('tasks').hidden = true
    close.focus({ preventScroll: true })
    return this.stop.signal
  }

  async #showResult(place, { task_id: id, kind }, signal) {
    const data = await readResult(id, signal)
    const start = String.fromCharCode(...new Uint8Array(data.slice(0, 4)))
    const type = Object.entries(PICTURES).find(([mark]) => start.startsWith(mark))?.[1]
    if (isTile(data)) {
      const canvas = emptyPicture()
      drawTile(canvas, data)
      place.replaceChildren(canvas)
    } else if (type) {
      const source = URL.createObjectURL(new Blob([data], { type }))
      place.replaceChildren(create('img', { src: source, alt: `Result of ${id}`, onload: () => URL.revokeObjectURL(source) }))
    } else if (data.byteLength && kind !== 'shell') { // the result of a program is the end of its output
      const text = new TextDecoder().decode(data.slice(0, LONGEST_RESULT))
      const shown = text.includes('\0') ? `${count(data.byteLength)} bytes. To save them: ${find('command-prefix').textContent} result ${id} -o FILE`
        : data.byteLength > LONGEST_RESULT ? `${text}…` : text
      place.replaceChildren(create('p', { textContent: 'Result', className: 'soft' }), create('pre', { textContent: shown, tabIndex: 0 }))
    }
  }

  /** Show what the task has written, and continue while it runs. */
  async #showOutput(place, id, signal) {
    const output = create('pre', { textContent: 'no output', tabIndex: 0, ariaLabel: 'Output' })
    place.replaceChildren(output)
    let isFirst = true
    for (;;) {
      let text = ''
      try {
        for await (const more of texts(`/tasks/${id}/output`, signal)) {
          // Follow the end, unless the user has scrolled away from it.
          const isAtEnd = !text || output.scrollHeight - output.scrollTop - output.clientHeight < 2
          const { bottom } = output.getBoundingClientRect()
          const isInWindow = isFirst || (bottom > 0 && bottom <= innerHeight + 1)
          isFirst = false
          text += more
          if (text.length > LONGEST_OUTPUT) text = `[all of it: ${find('command-prefix').textContent} logs ${id}]\n…${text.slice(-LONGEST_OUTPUT)}`
          write(output, text)
          if (isAtEnd) output.scrollTop = output.scrollHeight
          if (isInWindow && output.getBoundingClientRect().bottom > innerHeight) output.scrollIntoView({ block: 'end' })
        }
        return
      } catch (error) {
        if (!(error instanceof TypeError)) throw error // proxies end a connection if the task is silent for a minute
      }
      await new Promise(resolve => setTimeout(resolve, TRY_AGAIN_MS))
    }
  }
}

const readResult = async (id, signal) => (await request(`/tasks/${id}/result`, { signal })).arrayBuffer()

/** Return the elements that say why a task waits or has failed, what it is, and how its attempts went. */
function describeTask(task) {
  const why = task.reason ?? task.waits
  const usage = task.attempts.findLast(one => one.usage)?.usage
  const started = task.attempts.at(-1)?.started_at ?? task.attempts.at(-1)?.occupied_at
  const times = [['Submitted', task.submitted_at], ['Started', started], ['Ended', task.finished_at], ['Next run', !task.finished_at && task.schedule?.next_at]]
  const required = Object.entries(task.require ?? {}).map(([name, value]) => `--require ${name}=${value}`)
  const facts = [
    ['State', task.state === 'pending' ? 'waiting' : task.state],
    ['Retried as', task.replaced_by && link(task.replaced_by)],
    ['Command', !task.hidden && (task.kind === 'python' ? `a function in Python ${task.args}` : task.command)],
    ['Values', Object.entries(task.values ?? {}).map(([name, value]) => `${name}=${value}`).join(' ')],
    ['Job', task.job_id && link(task.job_id)],
    ['Schedule', task.cron ? `${task.cron} (${task.zone ?? 'UTC'})` : task.schedule_id && link(task.schedule_id)],
    ['Last run', task.schedule?.last_run && `${task.schedule.last_run} ${task.schedule.last_run_state ?? ''}`],
    ['Owner', task.owner],
    ...times.map(([name, time]) => [name, time && date(time)]),
    ['Asks for', task.slots && [`${task.slots} slot${task.slots > 1 ? 's' : ''}`, task.resources, ...required].filter(Boolean).join(', ')],
    ['Used', usage && `${duration(usage.cpu_ms)} of CPU time${usage.peak_memory_bytes ? `, ${count(Math.ceil(usage.peak_memory_bytes / 2 ** 20))} MiB of memory` : ''}`],
  ].filter(([, value]) => value).map(([name, value]) =>
    create('div', { className: ['Command', 'Values'].includes(name) ? 'long' : '' }, create('dt', { textContent: name }), create('dd', {}, value)))
  const missing = !isLive ? 'A recording has no output and no results.'
    : task.hidden && `It belongs to ${task.owner || 'another owner'}, so you cannot read its arguments, reasons, output and result.`
  return [
    why && create('p', { textContent: why, className: task.state === 'failed' ? 'bad' : '' }),
    create('dl', {}, ...facts),
    table(task.attempts.map(describeAttempt)),
    missing && create('p', { textContent: missing, className: 'soft' }),
  ].filter(Boolean)
}

function describeAttempt({ number, outcome, node, slot, gpus, started_at: start, ended_at: end }) {
  const time = start && end ? duration(new Date(end) - new Date(start)) : ''
  return [`Attempt ${number}`, outcome.replaceAll('_', ' '), `${node}, slot ${slot}${gpus?.length ? `, GPU ${gpus}` : ''}`, time]
}

function table(rows) {
  const cells = row => row.map(text => create('td', { textContent: text ?? '' }))
  return create('table', {}, create('tbody', {}, ...rows.map(row => create('tr', {}, ...cells(row)))))
}

const isTile = data => new TextDecoder('latin1').decode(data.slice(0, 8)) === 'RAFTTILE'

/** Return an empty canvas for a picture. */
const emptyPicture = () => create('canvas', { className: 'picture', width: 1, height: 1, role: 'img', ariaLabel: 'Picture' })

/** Draw a tile at its place. The first one gives the canvas the size of the picture. */
function drawTile(canvas, data) {
  const header = new DataView(data)
  const number = offset => header.getUint32(offset, true)
  const [pictureWidth, pictureHeight] = [number(12), number(16)]
  const [x, y, width, height] = [number(28), number(32), number(36), number(40)]
  if (canvas.width !== pictureWidth || canvas.height !== pictureHeight) {
    Object.assign(canvas, { width: pictureWidth, height: pictureHeight })
  }
  const tile = new ImageData(width, height)
  const light = new Float32Array(data, HEADER_BYTES, width * height * 3)
  for (let pixel = 0; pixel < width * height; pixel++) {
    for (let colour = 0; colour < 3; colour++) tile.data[pixel * 4 + colour] = 255 * encode(light[pixel * 3 + colour])
    tile.data[pixel * 4 + 3] = 255
  }
  canvas.getContext('2d').putImageData(tile, x, y)
}

/** Convert linear light to the brightness that screens expect (sRGB). */
const encode = light => (light <= 0.0031308 ? 12.92 * light : 1.055 * light ** (1 / 2.4) - 0.055)
