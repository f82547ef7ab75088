/** What buttons do: they ask first if much is changed, and always say what has happened. */

import { act } from './connection.js'
import { find, link, write } from './elements.js'
import { count, tasks } from './words.js'

const NOTICE_MS = 10_000
const SLOW_MS = 1_000
const IDS_AT_ONCE = 1_000
let timer = 0
let done = () => {}

/** Call a function after each request of a button. */
export function whenDone(listener) { done = listener }

/** Show texts and links at the bottom of the window. An error stays until it is clicked or replaced. */
function notify(parts, isError = false) {
  const notice = find('notice')
  clearTimeout(timer)
  notice.className = isError ? 'error' : ''
  notice.replaceChildren(...parts)
  notice.onclick = () => notice.replaceChildren()
  if (parts.length && !isError) timer = setTimeout(notice.onclick, NOTICE_MS)
}

/** Show why something has failed, unless the user has closed what asked for it. */
export function showError(error) {
  if (error.name !== 'AbortError') notify([error.message], true)
}

addEventListener('hashchange', () => { if (find('notice').className) notify([]) })

/** Say that an answer is late, for example because no node leads. The next notice ends this. */
function sayIfLate() {
  notify([])
  timer = setTimeout(() => find('notice').append('Waiting for the cluster…'), SLOW_MS)
}

/** Carry out the request of a button, and show what `send` returns. The button cannot be used meanwhile. */
export async function attempt(button, send) {
  button.disabled = true
  sayIfLate()
  await send().then(parts => notify(parts ?? []), showError)
  button.disabled = false
  done()
}

/** Ask a question. Return whether the user has pressed the button with the text `yes`. */
export async function confirmed(question, yes) {
  notify([])
  const dialog = find('question')
  write(find('question-text'), question)
  write(find('yes'), yes)
  dialog.returnValue = ''
  find('yes').onclick = () => dialog.close('yes')
  find('no').onclick = () => dialog.close()
  dialog.showModal()
  await new Promise(resolve => { dialog.onclose = resolve })
  sayIfLate()
  return dialog.returnValue === 'yes'
}

/** Send ids in several requests if they are many. Return the answers. */
async function inBatches(path, ids) {
  const answers = []
  for (let start = 0; start < ids.length; start += IDS_AT_ONCE) {
    if (start) notify([`${count(start)} of ${count(ids.length)} done…`])
    answers.push(await act(path, ids.slice(start, start + IDS_AT_ONCE)).catch(error => {
      throw start ? new Error(`${count(start)} of ${count(ids.length)} were done; then: ${error.message}`) : error
    }))
  }
  return answers
}

/** Cancel tasks and jobs. Return what to tell the user. */
export async function cancel(ids) {
  const total = (await inBatches('/cancel', ids)).reduce((sum, answer) => sum + answer.count, 0)
  return [total ? `Cancelled ${tasks(total)}.` : 'Nothing was cancelled: it has ended already.']
}

/** Pause or resume a job. Return what to tell the user. */
export async function setPaused(id, paused) {
  const total = (await act(paused ? '/pause' : '/resume', [id])).count
  return [paused ? `Paused ${tasks(total)}. Running tasks go on.` : `Resumed ${tasks(total)}.`]
}

/** Submit tasks and jobs again, and pass the id of the first new one to `open`. Return what to tell the user. */
export async function retry(ids, open = () => {}) {
  const made = (await inBatches('/retry', ids)).flat()
  const revived = made.reduce((sum, one) => sum + one.revived, 0)
  const note = made.findLast(one => one.note)?.note // a later retry may bring back what an earlier one has left out
  const end = `${revived ? `, with ${tasks(revived)} that the failure had cancelled` : ''}.${note ? ` Note: ${note}` : ''}`
  open(made[0].id)
  return ids.length === 1 ? [`${ids[0]} runs again as `, link(made[0].id), end] : [`Submitted ${tasks(made.length)} again${end}`]
}
