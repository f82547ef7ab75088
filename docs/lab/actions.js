/** Draws the buttons for the chosen node or message. `run` sends a command to the engine. */

import { create, find, showList, write } from './dashboard/elements.js'
import { isCut, nameOf } from './stage.js'

const NODE_IDS = [1, 2, 3, 4, 5, 6, 7]

function askForGroup(frame, chosen, run) {
  const boxes = frame.nodes.map(({ id }) => create('input', { type: 'checkbox', value: id, checked: id === chosen }))
  find('group-nodes').replaceChildren(...boxes.map(box => create('label', {}, box, `S${box.value}`)))
  find('isolate').onclick = () => {
    const group = boxes.filter(box => box.checked).map(box => box.value)
    find('group').close()
    if (group.length) run(`isolate ${group.join(' ')}`)
  }
  find('group').showModal()
}

export function drawNodeActions(frame, node, run) {
  const isDown = node.role === 'down'
  write(find('node-name'), `S${node.id}`)
  for (const command of ['submit', 'read', 'campaign', 'snapshot']) {
    find(command).disabled = isDown
    find(command).onclick = () => run(`${command} ${node.id}`)
  }
  write(find('crash'), isDown ? 'Restart' : 'Crash')
  find('crash').onclick = () => run(`${isDown ? 'restart' : 'crash'} ${node.id}`)
  find('show-group').onclick = () => askForGroup(frame, node.id, run)
  find('heal').onclick = () => run('heal')

  const others = frame.nodes.map(({ id }) => id).filter(id => id !== node.id)
  showList(find('cuts'), others, String, id => create('button', {}, `S${id}`), (button, id) => {
    const cut = isCut(frame, node.id, id)
    button.ariaPressed = cut
    button.onclick = () => run(`${cut ? 'mend' : 'sever'} ${node.id} ${id}`)
  })
  showList(find('members'), NODE_IDS, String, () => create('button'), (button, id) => {
    const isMember = node.voters.includes(id)
    write(button, `${isMember ? '−' : '+'}${id}`)
    button.title = button.ariaLabel = `${isMember ? 'Remove' : 'Add'} the member S${id}`
    button.disabled = isDown
    button.onclick = () => run(`change ${node.id} ${isMember ? '-' : '+'}${id}`)
  })
}

export function drawMessageActions(frame, message, run) {
  write(find('message-name'), nameOf(message).replace(' ', '\n'))
  const fields = Object.entries(message.fields)
  find('fields').replaceChildren(...fields.flatMap(([name, value]) => [create('dt', {}, name), create('dd', {}, value)]))
  for (const command of ['arrive', 'drop']) {
    find(command).hidden = message === frame.message
    find(command).onclick = () => {
      run(`${command} ${message.id}`)
      find('next').focus()
    }
  }
}
