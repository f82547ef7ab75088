/** Connects the parts of the page: messages change the cluster, and the parts show it. */

import { Chosen } from './chosen.js'
import { Cluster } from './cluster.js'
import { messages, speed } from './connection.js'
import { Elections } from './election.js'
import { RATE_MS, showHead } from './head.js'
import { Raft } from './raft.js'
import { Timeline } from './timeline.js'
import { Work } from './work.js'

const TRY_AGAIN_MS = 1_000
const TEXTS_MS = 400 // how often texts change at most

const cluster = new Cluster()
const chosen = new Chosen(cluster, attempt)
const openTask = number => showErrors(() => chosen.openTask(number))
const openNode = name => showErrors(() => chosen.openNode(name))
const timeline = new Timeline(cluster, openTask, openNode)
const work = new Work(cluster, { openTask, chooseJob, attempt })
const raft = new Raft(cluster, attempt)
const elections = new Elections(cluster)
const LOST = 'The connection to `raftctl dashboard` was lost. Trying again.'
let failure = '' // why the last request of the user has failed
let connectionProblem = ''
let timer = 0

/** Highlight a job in the timeline. If it renders a picture, show that, too. */
function chooseJob(job) {
  timeline.choose(job?.id ?? 0)
  chosen.close()
  if (job?.kind === 'render-tile' && cluster.mayRead(job.owner)) showErrors(() => chosen.openPicture(job))
}

/** Show why something has failed, unless the user has closed what asked for it. */
function showError(error) {
  if (error.name === 'AbortError') return
  failure = error.message
  changed()
}

/** Carry out a request, and show why it has failed. The reason of an earlier failure disappears. */
async function showErrors(send) {
  failure = ''
  changed()
  await send().catch(showError)
}

/** Carry out the request of a button. The button cannot be used meanwhile. */
async function attempt(button, send) {
  button.disabled = true
  await showErrors(send)
  button.disabled = false
}

/** Show changes: the timeline at once, texts a moment later, so that they can be read. */
function changed() {
  timeline.changed()
  timer ||= setTimeout(showTexts, TEXTS_MS)
}

function showTexts() {
  timer = 0
  showHead(cluster, connectionProblem || failure)
  work.show()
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
        cluster.take(message)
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
