/** The head of the page: whether all is well, in one sentence and a few numbers. */

import { summary } from './elections.js'
import { create, find, showList, write } from './elements.js'
import { count, duration } from './words.js'

/** The rate is that of this time until now. */
export const RATE_MS = 10_000

export function showHead(cluster, connectionProblem) {
  const { state, leaderships } = cluster
  write(find('error'), connectionProblem || cluster.problem)
  if (!state) return
  const { leader, nodes, absences, isWorking, problem } = cluster
  write(find('sentence'), summary({ leader, nodes, absences, isWorking, problem }))
  const [before, last] = leaderships.slice(-2)
  const wasLost = leader && last && before.end && cluster.absence(before.node, before.end + 1)
  const election = wasLost && last.start > before.end
    ? ` The new leader was elected ${duration(last.start - before.end)} after ${before.node} was lost.` : ''
  write(find('details'), `Cluster ${cluster.name}, term ${state.term}, ${count(state.log_entries)} log entries.${election}`)
  const open = state.pending + state.running
  document.title = `${cluster.name}: ${open ? `${count(open)} to do` : 'idle'}`
  const now = cluster.now()
  const rate = cluster.attempts.endedBetween(now - RATE_MS, now) / RATE_MS * 1_000
  const numbers = [
    ['waiting', count(state.pending)], ['running', count(state.running)], ['succeeded', count(state.succeeded)],
    ['failed', count(state.failed)], ...(state.cancelled ? [['cancelled', count(state.cancelled)]] : []),
    ['ended per second', rate.toFixed(1)],
    ...(state.free ?? []).map(([what, text]) => [`free ${what}`, text]),
  ]
  showList(find('numbers'), numbers, ([word]) => word,
    ([word]) => create('div', {}, create('dt', { textContent: word }), create('dd')),
    (element, [word, number]) => {
      write(element.lastChild, number)
      element.lastChild.className = word === 'failed' && state.failed ? 'bad' : ''
    })
}
