/** Derives leaderships, downtimes, partitions and timeline markers from Raft events. */

import { joinWithVerb } from './format.js'

const STEP_DOWN_EVENTS = new Set(['higher_term', 'no_quorum', 'disk_stalled', 'not_a_voter', 'started'])
const MERGE_WINDOW_MS = 1_000

/**
 * Return leaderships as {node, term, start, end}, oldest first. `end` is null for the current leader.
 *
 * Follower events count too, because a node loses its own when it exits. A partitioned leader cannot commit even
 * before it steps down, so its leadership ends at the partition, unless that heals before a successor is elected.
 */
export function findLeaderships(events, absences) {
  const byTerm = new Map()
  for (const { event, node, peers, term, at_ms: time } of events) {
    const leader = event === 'became_leader' ? node : event === 'became_follower' ? peers[0] : null
    if (leader && !byTerm.has(term)) byTerm.set(term, { node: leader, term, start: time, end: null })
    if (leader && event === 'became_leader') byTerm.get(term).start = Math.min(time, byTerm.get(term).start)
  }
  const sorted = [...byTerm.values()].sort((a, b) => a.term - b.term)
  sorted.forEach((tenure, index) => {
    const next = sorted[index + 1]?.start ?? Infinity
    const outages = absences.filter(absence => absence.node === tenure.node && (absence.cause === 'down' || (absence.end ?? Infinity) >= next))
    const stepDowns = events.filter(event => event.node === tenure.node && STEP_DOWN_EVENTS.has(event.event))
    const ends = [...outages.map(absence => absence.start), ...stepDowns.map(event => event.at_ms)].filter(time => time > tenure.start)
    const end = Math.min(next, ...ends)
    tenure.end = end === Infinity ? null : end
  })
  return sorted
}

/** Return process downtimes as {node, start, end, cause}. `end` is null while the node is down. */
export function findDowntimes(events) {
  const absences = []
  const ongoing = new Map()
  for (const { event, node, peers, at_ms: time } of events) {
    if (event === 'peer_exited') {
      for (const peer of peers) {
        if (ongoing.has(peer)) continue // already reported by another node
        const last = absences.findLast(absence => absence.node === peer)
        if (last && time - last.end < MERGE_WINDOW_MS) continue // a late report of the previous exit
        ongoing.set(peer, { node: peer, start: time, end: null, cause: 'down' })
        absences.push(ongoing.get(peer))
      }
    } else if (event === 'started' && ongoing.has(node)) {
      ongoing.get(node).end = time
      ongoing.delete(node)
    }
  }
  return absences
}

/** Return the periods when nodes were partitioned from a quorum, in the same form as `findDowntimes`. */
export function findPartitions(events, voters) {
  const absences = []
  const ongoing = new Map()
  const blockedPeers = new Map(voters.map(node => [node, new Set()]))
  for (const { event, node, peers, at_ms: time } of events) {
    if (!blockedPeers.has(node) || (event !== 'partitioned' && event !== 'healed')) continue
    for (const peer of peers) event === 'partitioned' ? blockedPeers.get(node).add(peer) : blockedPeers.get(node).delete(peer)
    const isPartitioned = (voters.length - blockedPeers.get(node).size) * 2 <= voters.length
    if (isPartitioned && !ongoing.has(node)) {
      ongoing.set(node, { node, start: time, end: null, cause: 'partitioned' })
      absences.push(ongoing.get(node))
    } else if (!isPartitioned && ongoing.has(node)) {
      ongoing.get(node).end = time
      ongoing.delete(node)
    }
  }
  return absences
}

/** Return leaderless periods as {start, end}. `end` is null while there is no leader. */
export function findLeaderGaps(leaderships) {
  return leaderships.flatMap((tenure, index) => {
    const next = leaderships[index + 1]
    return tenure.end === null || next?.start === tenure.end ? [] : [{ start: tenure.end, end: next?.start ?? null }]
  })
}

/** Return timeline markers as {time, text, term}. `term` is null for faults. */
export function buildMarkers(leaderships, absences) {
  const markers = leaderships.map(({ node, term, start }) => ({ time: start, text: `${node} elected, term ${term}`, term }))
  const onsets = absences.map(absence => ({ ...absence, time: absence.start, state: absence.cause }))
  const recoveries = absences.filter(absence => absence.end).map(absence => ({ ...absence, time: absence.end, state: 'back' }))
  const faults = [...onsets, ...recoveries].sort((a, b) => a.time - b.time)
  while (faults.length) {
    const { time, state } = faults[0]
    const group = faults.filter(fault => fault.state === state && fault.time - time < MERGE_WINDOW_MS)
    for (const fault of group) faults.splice(faults.indexOf(fault), 1)
    const names = [...new Set(group.map(fault => fault.node))].sort()
    markers.push({ time, text: `${joinWithVerb(names)} ${state}`, term: null })
  }
  return markers.sort((a, b) => a.time - b.time)
}
