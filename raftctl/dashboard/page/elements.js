/** Creates and updates elements. All texts become text nodes, so that names of tasks cannot contain markup. */

export const byId = id => document.getElementById(id)

/** Return a new element. `properties` are those of the DOM, such as className and onclick. */
export function create(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties)
  element.append(...children)
  return element
}

/** Change a text only if it is another one, so that screen readers do not read it again. */
export function setText(element, text) {
  if (element.textContent !== String(text)) element.textContent = text
}

/**
 * Show one child for each item. Children stay the same elements as long as their item exists: replaced ones would lose
 * the focus, and a click that has just begun.
 *
 * @param key returns what identifies an item
 * @param make returns a new element
 * @param fill writes an item into its element
 */
export function renderList(parent, items, getKey, createChild, updateChild) {
  const existing = new Map([...parent.children].map(child => [child.dataset.key, child]))
  let previous = null
  for (const item of items) {
    const id = String(getKey(item))
    let child = existing.get(id)
    existing.delete(id)
    if (!child) {
      child = createChild(item)
      child.dataset.key = id
    }
    const anchor = previous ? previous.nextSibling : parent.firstChild
    if (anchor !== child) parent.insertBefore(child, anchor)
    updateChild(child, item)
    previous = child
  }
  for (const child of existing.values()) child.remove()
}

/** Show the button below a list that leaves out this many rows, unless `showsAll`. `noun` is what one row shows. */
export function renderMoreButton(button, count, noun, isExpanded) {
  button.hidden = count <= 0
  button.ariaExpanded = isExpanded
  setText(button, isExpanded ? `Show fewer ${noun}s` : `Show ${count} more ${noun}${count === 1 ? '' : 's'}`)
}

/** Return a link to a task or job, such as t17. */
export const createLink = id => create('a', { href: `#${id}`, textContent: id })

/** Open a task or job, such as t17. Without an id, show all tasks. */
export function navigate(id = '') {
  if (location.hash.slice(1) !== id) history.pushState(null, '', id ? `#${id}` : location.pathname)
  dispatchEvent(new Event('hashchange'))
}

/** Return a table row that also works with the keyboard. */
export function createRow(cellCount, onclick) {
  const row = create('tr', { tabIndex: 0, onclick }, ...Array.from({ length: cellCount }, () => create('td')))
  row.onkeydown = event => {
    if (event.target === row && (event.key === 'Enter' || event.key === ' ')) {
      event.preventDefault()
      onclick(event)
    }
  }
  return row
}
