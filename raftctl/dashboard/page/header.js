/** The dashboard header: the server's health headline and findings, and task counts. */

import { byId, create, renderList, setText } from './dom.js'
import { formatCount, formatDuration } from './format.js'

/** The sliding window for the task completion rate. */
export const RATE_WINDOW_MS = 10_000

export function renderHeader(cluster, connectionError) {
  const { state, leaderships } = cluster
  setText(byId('error'), connectionError || cluster.problem)
  if (!state) return
  const { leader, problem } = cluster
  setText(byId('headline'), problem ? 'The cluster is unreachable.' : state.headline)
  renderList(byId('findings'), problem ? [] : state.findings, finding => finding.code, () => create('p'),
    (element, { severity, message, hint }) => {
      setText(element, hint ? `${message}; try: ${hint}` : message)
      element.className = severity === 'error' ? 'danger' : ''
    })
  const [previous, last] = leaderships.slice(-2)
  const wasLost = leader && last && previous.end && cluster.findAbsence(previous.node, previous.end + 1)
  const election = wasLost && last.start > previous.end
    ? ` The new leader was elected ${formatDuration(last.start - previous.end)} after ${previous.node} was lost.` : ''
  setText(byId('subtitle'), `Cluster ${cluster.name}, term ${state.term}, ${formatCount(state.log_entries)} log entries.${election}`)
  const unfinished = state.pending + state.running
  document.title = `${cluster.name}: ${unfinished ? `${formatCount(unfinished)} unfinished` : 'idle'}`
  const now = cluster.now()
  const rate = cluster.attempts.countFinished(now - RATE_WINDOW_MS, now) / RATE_WINDOW_MS * 1_000
  const stats = [
    ['pending', formatCount(state.pending)], ['running', formatCount(state.running)], ['succeeded', formatCount(state.succeeded)],
    ['failed', formatCount(state.failed)], ...(state.cancelled ? [['cancelled', formatCount(state.cancelled)]] : []),
    ['finished per second', rate.toFixed(1)],
    ...(state.free ?? []).map(([resource, text]) => [`free ${resource}`, text]),
  ]
  renderList(byId('stats'), stats, ([label]) => label,
    ([label]) => create('div', {}, create('dt', { textContent: label }), create('dd')),
    (element, [label, value]) => {
      setText(element.lastChild, value)
      element.lastChild.className = label === 'failed' && state.failed ? 'danger' : ''
    })
}
