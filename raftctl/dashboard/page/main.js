/** The entry point: applies feed messages to the cluster model and renders the panels. */

import { onActionComplete, showError } from './actions.js'
import { Cluster } from './cluster.js'
import { get, streamMessages } from './connection.js'
import { DetailPanel } from './details.js'
import { byId, navigate, setText } from './dom.js'
import { ElectionPanel } from './election-panel.js'
import { RATE_WINDOW_MS, renderHeader } from './header.js'
import { JobList } from './jobs.js'
import { MetricsPanel } from './metrics.js'
import { RaftPanel } from './raft-panel.js'
import { TaskList } from './tasks.js'
import { Timeline } from './timeline.js'

const RECONNECT_DELAY_MS = 1_000
const RENDER_INTERVAL_MS = 400
const IDLE_INTERVAL_MS = 1_000

export const cluster = new Cluster() // exported for tests, which cannot read the canvas
const details = new DetailPanel(cluster, () => navigate(jobs.selectedId ? `j${jobs.selectedId}` : ''))
const timeline = new Timeline(cluster, name => details.openNode(name).catch(showError))
const jobs = new JobList(cluster)
const metrics = new MetricsPanel(cluster)
const tasks = new TaskList(cluster)
const raft = new RaftPanel(cluster, renderPanels)
const elections = new ElectionPanel(cluster)
const DISCONNECTED_MESSAGE = 'Lost connection to `raftctl dashboard`. Reconnecting…'
let timer = 0

/** Show the view for the URL fragment: a task (#t17), a job (#j3) or the task list. */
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
  metrics.show(jobs.selectedJob)
  // Do not reopen an image that the user has just closed.
  if (job?.kind === 'render-tile' && cluster.canRead(job.owner) && !(isSame && wasOpen)) await details.openImage(job)
}

addEventListener('hashchange', () => route().catch(showError))
onActionComplete(() => {
  tasks.invalidate(true)
  details.invalidate(true)
  scheduleRender()
})

/** Redraw the timeline on the next frame. Text panels are throttled so that they stay readable. */
function scheduleRender() {
  timeline.requestDraw()
  timer ||= setTimeout(renderPanels, RENDER_INTERVAL_MS)
}

function renderPanels() {
  clearTimeout(timer)
  timer = 0
  renderHeader(cluster)
  if (!cluster.state) return
  jobs.render()
  metrics.show(jobs.selectedJob)
  tasks.render()
  timeline.updateControls()
  raft.render()
  elections.render()
  details.update().catch(showError)
  // Ages, run times and the completion rate change even without new messages.
  const isChanging = cluster.attempts.running().length || cluster.now() - cluster.attempts.lastEnd() < RATE_WINDOW_MS + 1_000
  if (!document.hidden) timer = setTimeout(renderPanels, isChanging ? RENDER_INTERVAL_MS : IDLE_INTERVAL_MS)
}

/** Wait until the tab is visible. A hidden tab would accumulate messages indefinitely. */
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
        const hadState = cluster.state
        cluster.apply(message)
        if (!hadState) route().catch(showError)
        if (message.type === 'everything') {
          get('/command-prefix').then(prefix => setText(byId('command-prefix'), prefix), showError)
        }
        if (!['logs', 'raft', 'alive'].includes(message.type)) {
          jobs.invalidate()
          tasks.invalidate()
          details.invalidate()
        }
        scheduleRender()
      }
      cluster.setConnectionError(DISCONNECTED_MESSAGE)
    } catch (error) {
      if (!document.hidden) cluster.setConnectionError(error instanceof TypeError ? DISCONNECTED_MESSAGE : error.message)
    }
    document.removeEventListener('visibilitychange', stop)
    scheduleRender()
    await new Promise(resolve => setTimeout(resolve, RECONNECT_DELAY_MS))
  }
}

followFeed()
