/**
 * The source of everything that the page shows: the server of `raftctl dashboard`. In the page of a recording,
 * `recording.js` replaces this module, and exports the same names.
 */

import { readLines, readText } from './streams.js'

// Behind a proxy, the pages of several servers have one origin.
const TOKEN_KEY = `token ${document.baseURI}`
let clockOffset = 0
let candidateToken = null // a token from the address. It replaces the stored one only if the server accepts it

/** Take a token out of the address. The addresses of tasks and jobs, such as #t17, are shorter. */
function extractToken() {
  if (!/^#[\w-]{22}$/.test(location.hash)) return
  candidateToken = location.hash.slice(1)
  history.replaceState(null, '', location.pathname)
}
extractToken()
addEventListener('hashchange', extractToken)

/** Whether the page shows the present, so that it can change the cluster, and ask for details. */
export const isLive = true

/** Return the time that the page shows, on the clock of the cluster. No other part of the page reads a clock. */
export const now = () => Date.now() + clockOffset

/** Return how fast this time passes. 0 is a pause. */
export const speed = () => 1

/** Send a request, and return the response. If it is refused, throw an error with the reason. */
export async function request(path, options = {}) {
  const token = candidateToken ?? localStorage.getItem(TOKEN_KEY) ?? ''
  const response = await fetch(`.${path}`, { ...options, headers: { ...options.headers, 'x-raftctl-token': token } })
  if (token === candidateToken && (response.ok || response.status === 403)) {
    candidateToken = null
    if (!response.ok) return request(path, options)
    localStorage.setItem(TOKEN_KEY, token)
  }
  if (response.ok) return response
  const [text, type] = [await response.text(), response.headers.get('content-type')]
  if (type?.startsWith('text/html')) throw new Error(`A proxy answers with error ${response.status}. Does \`raftctl dashboard\` run?`)
  if (type !== 'application/json') throw new Error(text)
  const { message, try: hint } = JSON.parse(text)
  throw new Error(hint ? `${message}; try: ${hint}` : message)
}

/** Return the answer to a question. */
export const get = async (path, query = {}, signal) => (await request(`${path}?${new URLSearchParams(query)}`, { signal })).json()

/** Ask the cluster to change something, and return its answer. */
export const post = async (path, value = null) => (await request(path, { method: 'POST', body: JSON.stringify(value) })).json()

/** Return the rows of the tasks that match a filter, and whether there are more. `task_lists.py` describes both. */
export const findTasks = (cluster, filter, signal) => get('/tasks', filter, signal)

/** Return the body of a long response. Without this header, the proxy of Jupyter holds it back until its end. */
const openStream = async (path, signal) => (await request(path, { signal, headers: { accept: 'text/event-stream' } })).body

/** Yield the texts of a response as they arrive. */
export async function* streamText(path, signal) {
  yield* readText(await openStream(path, signal))
}

/** Yield the messages of the server: first one with everything so far, then each change. */
export async function* streamMessages(signal) {
  for await (const line of readLines(await openStream('/messages', signal))) {
    const message = JSON.parse(line)
    clockOffset = message.now - Date.now()
    if (message.type !== 'alive') yield message
  }
}
