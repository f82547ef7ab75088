/** Connects the parts of the page: messages change the cluster, and the parts show it. */

import { showError, whenDone } from './actions.js'
import { Chosen } from './chosen.js'
import { Cluster } from './cluster.js'
import { get, isLive, messages, speed } from './connection.js'
import { Elections } from './election.js'
import { find, go, write } from './elements.js'
import { RATE_MS, showHead } from './head.js'
import { Jobs } from './jobs.js'
import { Raft } from './raft.js'
import { Tasks } from './tasks.js'
import { Timeline } from './timeline.js'

const TRY_AGAIN_MS = 1_000
const TEXTS_MS = 400 // how often texts change at most

const cluster = new Cluster()
const chosen = new Chosen(cluster, () => go(jobs.chosen ? `j${jobs.chosen}` : ''))
const timeline = new Timeline(cluster, name => chosen.openNode(name).catch(showError))
const jobs = new Jobs(cluster)
const tasks = new Tasks(cluster)
const raft = new Raft(cluster, showTexts)
const elections = new Elections(cluster)
const LOST = 'The connection to `raftctl dashboard` was lost. Trying again.'
let connectionProblem = ''
let timer = 0

/** Show what the address names: a task (#t17), a job (#j3), or else all tasks. */
async function followAddress() {
  if (!cluster.state) return
  const [, kind, digits] = /^#([tj])(\d{1,18})$/.exec(location.hash) ?? []
  if (kind === 't') return chosen.openTask(Number(digits))
  const number = Number(digits ?? 0)
  const isSame = number === jobs.chosen
  const wasOpen = chosen.close()
  timeline.choose(number)
  if (!isSame) tasks.chooseJob(number)
  const job = await jobs.choose(number)
  // Otherwise the picture of a job would open again when it is closed.
  if (job?.kind === 'render-tile' && cluster.mayRead(job.owner) && !(isSame && wasOpen)) await chosen.openPicture(job)
}

addEventListener('hashchange', () => followAddress().catch(showError))
whenDone(() => {
  tasks.expire(true)
  chosen.expire(true)
  changed()
})

/** Show changes: the timeline at once, texts a moment later, so that they can be read. */
function changed() {
  timeline.changed()
  timer ||= setTimeout(showTexts, TEXTS_MS)
}

function showTexts() {
  clearTimeout(timer)
  timer = 0
  showHead(cluster, connectionProblem)
  if (!cluster.state) return
  jobs.show()
  tasks.show()
  timeline.describe()
  raft.show()
  elections.show()
  chosen.update().catch(showError)
  // The durations of running tasks grow, and the rate falls, also without a message.
  const isChanging = cluster.attempts.running().length || cluster.now() - cluster.attempts.lastEnd() < RATE_MS + 1_000
  if (!document.hidden && speed() && isChanging) timer = setTimeout(showTexts, TEXTS_MS)
}

/** Wait until somebody can see the page. A hidden page would collect messages for ever. */
const visible = () => new Promise(resolve => {
  const check = () => {
    if (document.hidden) return
    document.removeEventListener('visibilitychange', check)
    resolve()
  }
  document.addEventListener('visibilitychange', check)
  check()
})

async function follow() {
  for (;;) {
    await visible()
    const connection = new AbortController()
    const stop = () => { if (document.hidden) connection.abort() }
    document.addEventListener('visibilitychange', stop)
    try {
      for await (const message of messages(connection.signal)) {
        connectionProblem = ''
        const hadState = cluster.state
        cluster.take(message)
        if (!hadState) followAddress().catch(showError)
        if (isLive && message.type === 'everything') {
          get('/command-prefix').then(prefix => write(find('command-prefix'), prefix), showError)
        }
        if (message.type !== 'logs' && message.type !== 'raft') {
          tasks.expire()
          chosen.expire()
        }
        changed()
      }
      connectionProblem = LOST
    } catch (error) {
      if (!document.hidden) connectionProblem = error instanceof TypeError ? LOST : error.message
    }
    document.removeEventListener('visibilitychange', stop)
    changed()
    await new Promise(resolve => setTimeout(resolve, TRY_AGAIN_MS))
  }
}

follow()
