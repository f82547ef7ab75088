/** The list of the latest jobs. */

import { attempt, cancel, confirmed, retry, setPaused } from './actions.js'
import { jobColour } from './attempts.js'
import { get, isLive } from './connection.js'
import { clickableRow, create, find, go, showList, showMoreButton, write } from './elements.js'
import { count, duration, tasks } from './words.js'

const FEW = 3 // jobs that have ended only fill the list up to this length
const MOST_UNFINISHED = 6

const endedOf = job => job.succeeded + job.failed + job.cancelled

export class Jobs {
  constructor(cluster) {
    this.cluster = cluster
    this.chosen = 0
    this.older = null // the chosen job, if it is not among the latest ones
    this.showsAll = false
    find('more-jobs').onclick = () => {
      this.showsAll = !this.showsAll
      this.show()
    }
  }

  /** Mark the job with this number, or with 0 none. Return it. */
  async choose(number) {
    this.chosen = number
    const known = this.cluster.state.jobs.find(job => job.id === number)
    const job = known ?? (number && isLive ? await get(`/jobs/j${number}`) : null)
    if (this.chosen !== number) return null
    this.older = job
    this.show()
    return job
  }

  show() {
    const latest = this.cluster.state.jobs
    const unfinished = latest.filter(job => endedOf(job) < job.total).slice(-MOST_UNFINISHED) // the oldest run first
    const ended = latest.filter(job => endedOf(job) >= job.total).sort((one, other) => other.finished - one.finished)
    const first = [...unfinished, ...ended].slice(0, Math.max(FEW, unfinished.length))
    const few = latest.filter(job => first.includes(job) || job.id === this.chosen)
    showMoreButton(find('more-jobs'), latest.length - few.length, 'job', this.showsAll)
    const jobs = this.showsAll ? [...latest] : few
    if (this.older?.id === this.chosen && !jobs.some(job => job.id === this.chosen)) jobs.push(this.older)
    showList(find('job-rows'), jobs, job => job.id, job => this.#row(job), (row, job) => this.#fill(row, job))
    find('no-jobs').hidden = jobs.length > 0
    find('job-hint').hidden = !jobs.length
  }

  #row({ id }) {
    const row = clickableRow(4, event => { if (event.target.tagName !== 'BUTTON') go(this.chosen === id ? '' : `j${id}`) })
    const [number, title, progress, action] = row.cells
    row.className = `job-${jobColour(id)}`
    number.className = 'soft'
    write(number, `j${id}`)
    title.append(create('p'))
    const parts = ['succeeded', 'failed', 'cancelled', 'running'].map(state => create('i', { className: state }))
    progress.append(create('div', { className: 'progress' }, ...parts),
      create('div', {}, create('span', { className: 'bad' }), create('span', { className: 'soft' })))
    action.append(create('button'), create('button'))
    return row
  }

  #fill(row, job) {
    const [, { firstChild: title }, { children: [bar, text] }, { children: [button, pause] }] = row.cells
    const ended = endedOf(job)
    const isOpen = ended < job.total
    row.ariaSelected = this.chosen === job.id
    write(title, job.title)
    title.title = `${job.title}, of ${job.owner}`
    for (const part of bar.children) part.style.width = `${100 * job[part.className] / job.total}%`
    const left = job.paused ? ', paused'
      : isOpen && ended ? `, ${duration((this.cluster.now() - job.submitted) / ended * (job.total - ended))} left` : ''
    const time = job.finished ? ` in ${duration(job.finished - job.submitted)}` : ''
    const bad = ['failed', 'cancelled'].filter(state => job[state]).map(state => `${count(job[state])} ${state}, `).join('')
    write(text.firstChild, bad)
    text.firstChild.className = job.failed ? 'bad' : ''
    write(text.lastChild, isOpen ? `${count(ended)} of ${count(job.total)}${left}` : `${count(job.succeeded)} succeeded${job.cancelled ? '' : time}`)
    button.hidden = !this.cluster.mayChange(job.owner) || (!isOpen && !bad)
    write(button, isOpen ? 'Cancel' : 'Retry')
    button.ariaLabel = `${button.textContent} ${job.title} j${job.id}`
    button.onclick = () => attempt(button, () => this.#change(`j${job.id}`, isOpen))
    pause.hidden = button.hidden || !isOpen
    write(pause, job.paused ? 'Resume' : 'Pause')
    pause.ariaLabel = `${pause.textContent} ${job.title} j${job.id}`
    pause.onclick = () => attempt(pause, () => setPaused(`j${job.id}`, !job.paused).finally(() => this.choose(this.chosen)))
  }

  /** Cancel a job, or retry those of its tasks that have not succeeded. The row may be old, so count them again. */
  async #change(id, cancels) {
    const job = await get(`/jobs/${id}`)
    const number = tasks(cancels ? job.total - endedOf(job) : job.failed + job.cancelled)
    const isSure = await (cancels ? confirmed(`Cancel ${id}, ${job.title}? This stops all of its tasks that have not ended.`, `Cancel ${number}`)
      : confirmed(`Submit the failed and cancelled tasks of ${id}, ${job.title}, again?`, `Retry ${number}`))
    if (!isSure) return null
    const told = await (cancels ? cancel : retry)([id])
    await this.choose(this.chosen)
    return told
  }
}
