/** What buttons do: they ask first if much is changed, and always say what has happened. */

import { post } from './connection.js'
import { byId, createLink, setText } from './elements.js'
import { formatCount, formatTasks } from './words.js'

const NOTICE_MS = 10_000
const SLOW_MS = 1_000
const BATCH_SIZE = 1_000
let timer = 0
let completionListener = () => {}

/** Call a function after each request of a button. */
export function onActionComplete(listener) { completionListener = listener }

/** Show texts and links at the bottom of the window. An error stays until it is clicked or replaced. */
function notify(parts, isError = false) {
  const notice = byId('notice')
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

addEventListener('hashchange', () => { if (byId('notice').className) notify([]) })

/** Say that an answer is late, for example because no node leads. The next notice ends this. */
function scheduleWaitNotice() {
  notify([])
  timer = setTimeout(() => byId('notice').append('Waiting for the cluster…'), SLOW_MS)
}

/** Carry out the request of a button, and show what `send` returns. The button cannot be used meanwhile. */
export async function runAction(button, send) {
  button.disabled = true
  scheduleWaitNotice()
  await send().then(parts => notify(parts ?? []), showError)
  button.disabled = false
  completionListener()
}

/** Ask a question. Return whether the user has pressed the button with the text `yes`. */
export async function askConfirmation(question, confirmLabel) {
  notify([])
  const dialog = byId('confirm')
  setText(byId('confirm-text'), question)
  setText(byId('yes'), confirmLabel)
  dialog.returnValue = ''
  byId('yes').onclick = () => dialog.close('yes')
  byId('no').onclick = () => dialog.close()
  dialog.showModal()
  await new Promise(resolve => { dialog.onclose = resolve })
  scheduleWaitNotice()
  return dialog.returnValue === 'yes'
}

/** Send ids in several requests if they are many. Return the answers. */
async function postInBatches(path, ids) {
  const responses = []
  for (let start = 0; start < ids.length; start += BATCH_SIZE) {
    if (start) notify([`${formatCount(start)} of ${formatCount(ids.length)} done…`])
    responses.push(await post(path, ids.slice(start, start + BATCH_SIZE)).catch(error => {
      throw start ? new Error(`${formatCount(start)} of ${formatCount(ids.length)} were done; then: ${error.message}`) : error
    }))
  }
  return responses
}

/** Cancel tasks and jobs. Return what to tell the user. */
export async function cancel(ids) {
  const total = (await postInBatches('/cancel', ids)).reduce((sum, response) => sum + response.count, 0)
  return [total ? `Cancelled ${formatTasks(total)}.` : 'Nothing was cancelled: it has ended already.']
}

/** Pause or resume a job. Return what to tell the user. */
export async function setPaused(id, paused) {
  const total = (await post(paused ? '/pause' : '/resume', [id])).count
  return [paused ? `Paused ${formatTasks(total)}. Running tasks go on.` : `Resumed ${formatTasks(total)}.`]
}

/** Submit tasks and jobs again, and pass the id of the first new one to `open`. Return what to tell the user. */
export async function retry(ids, open = () => {}) {
  const retries = (await postInBatches('/retry', ids)).flat()
  const revived = retries.reduce((sum, reply) => sum + reply.revived, 0)
  const note = retries.findLast(reply => reply.note)?.note // a later retry may bring back what an earlier one has left out
  const suffix = `${revived ? `, with ${formatTasks(revived)} that the failure had cancelled` : ''}.${note ? ` Note: ${note}` : ''}`
  open(retries[0].id)
  return ids.length === 1 ? [`${ids[0]} runs again as `, createLink(retries[0].id), suffix] : [`Submitted ${formatTasks(retries.length)} again${suffix}`]
}
