/** Formatting for numbers, times and lists. */

const clockFormat = new Intl.DateTimeFormat('en-GB', { timeStyle: 'medium' })

/** Format a time of day: 05:52:40. */
export const formatTime = time => clockFormat.format(time)

/** Format a duration in the largest suitable unit: 861 ms, 1.7 s, 13 s, 4 min. */
export function formatDuration(ms) {
  if (ms < 950) return `${Math.max(0, Math.round(ms))} ms`
  if (ms < 9_950) return `${(ms / 1_000).toFixed(1)} s`
  if (ms < 59_500) return `${Math.round(ms / 1_000)} s`
  if (ms < 3_570_000) return `${Math.round(ms / 60_000)} min`
  return `${(ms / 3_600_000).toFixed(1)} h`
}

/** Format a number with thousands separators: 12,000. */
export const formatCount = number => number.toLocaleString('en')

/** Format a task count: 1 task, 12,000 tasks. */
export const formatTasks = number => `${formatCount(number)} task${number === 1 ? '' : 's'}`

/** Format a date and time: 26 Dec 2026, 05:52:40. */
export const formatDate = time => new Date(time).toLocaleString('en-GB', { dateStyle: 'medium', timeStyle: 'medium' })

/** Join names: n1, n2 and n3. */
export const joinNames = names => (names.length < 2 ? names.join('') : `${names.slice(0, -1).join(', ')} and ${names.at(-1)}`)

/** Join names and append the matching verb: n1 is, n1 and n2 are. */
export const joinWithVerb = names => `${joinNames(names)} ${names.length > 1 ? 'are' : 'is'}`
