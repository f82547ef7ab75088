/** Connects the parts of the page: messages change the cluster, and the parts show it. */

import { showError, onActionComplete } from './actions.js'
import { DetailPanel } from './chosen.js'
import { Cluster } from './cluster.js'
import { get, isLive, streamMessages, speed } from './connection.js'
import { ElectionPanel } from './election.js'
import { byId, navigate, setText } from './elements.js'
import { RATE_WINDOW_MS, renderHeader } from './head.js'
import { JobList } from './jobs.js'
import { RaftPanel } from './raft.js'
import { TaskList } from './tasks.js'
import { Timeline } from './timeline.js'

const RECONNECT_DELAY_MS = 1_000
const RENDER_INTERVAL_MS = 400 // how often texts change at most

const cluster = new Cluster()
const details = new DetailPanel(cluster, () => navigate(jobs.selectedId ? `j${jobs.selectedId}` : ''))
const timeline = new Timeline(cluster, name => details.openNode(name).catch(showError))
const jobs = new JobList(cluster)
const tasks = new TaskList(cluster)
const raft = new RaftPanel(cluster, renderPanels)
const elections = new ElectionPanel(cluster)
const DISCONNECTED_MESSAGE = 'The connection to `raftctl dashboard` was lost. Trying again.'
let connectionError = ''
let timer = 0

/** Show what the address names: a task (#t17), a job (#j3), or else all tasks. */
async function route() {
  if (!cluster.state) return
  const [, kind, digits] = /^#([tj])(\d{1,18})$/.exec(location.hash) ?? []
  if (kind === 't') return details.openTask(Number(digits))
  const jobId = Number(digits ?? 0)
  const isSame = jobId === jobs.selectedId
  const wasOpen = details.close()
  timeline.select(jobId)
  if (!isSame) tasks.filterByJob(jobId)
  const job = await jobs.select(jobId)
  // Otherwise the picture of a job would open again when it is closed.
  if (job?.kind === 'render-tile' && cluster.canRead(job.owner) && !(isSame && wasOpen)) await details.openImage(job)
}

addEventListener('hashchange', () => route().catch(showError))
onActionComplete(() => {
  tasks.invalidate(true)
  details.invalidate(true)
  scheduleRender()
})

/** Show changes: the timeline at once, texts a moment later, so that they can be read. */
function scheduleRender() {
  timeline.requestDraw()
  timer ||= setTimeout(renderPanels, RENDER_INTERVAL_MS)
}

function renderPanels() {
  clearTimeout(timer)
  timer = 0
  renderHeader(cluster, connectionError)
  if (!cluster.state) return
  jobs.render()
  tasks.render()
  timeline.updateControls()
  raft.render()
  elections.render()
  details.update().catch(showError)
  // The durations of running tasks grow, and the rate falls, also without a message.
  const isChanging = cluster.attempts.running().length || cluster.now() - cluster.attempts.lastEnd() < RATE_WINDOW_MS + 1_000
  if (!document.hidden && speed() && isChanging) timer = setTimeout(renderPanels, RENDER_INTERVAL_MS)
}

/** Wait until somebody can see the page. A hidden page would collect messages for ever. */
const waitUntilVisible = () => new Promise(resolve => {
  const check = () => {
    if (document.hidden) return
    document.removeEventListener('visibilitychange', check)
    resolve()
  }
  document.addEventListener('visibilitychange', check)
  check()
})

async function followFeed() {
  for (;;) {
    await waitUntilVisible()
    const connection = new AbortController()
    const stop = () => { if (document.hidden) connection.abort() }
    document.addEventListener('visibilitychange', stop)
    try {
      for await (const message of streamMessages(connection.signal)) {
        connectionError = ''
        const hadState = cluster.state
        cluster.apply(message)
        if (!hadState) route().catch(showError)
        if (isLive && message.type === 'everything') {
          get('/command-prefix').then(prefix => setText(byId('command-prefix'), prefix), showError)
        }
        if (message.type !== 'logs' && message.type !== 'raft') {
          tasks.invalidate()
          details.invalidate()
        }
        scheduleRender()
      }
      connectionError = DISCONNECTED_MESSAGE
    } catch (error) {
      if (!document.hidden) connectionError = error instanceof TypeError ? DISCONNECTED_MESSAGE : error.message
    }
    document.removeEventListener('visibilitychange', stop)
    scheduleRender()
    await new Promise(resolve => setTimeout(resolve, RECONNECT_DELAY_MS))
  }
}

followFeed()
