/** DOM helpers. Strings always become text nodes, so task names cannot inject markup. */

export const byId = id => document.getElementById(id)

/** Create an element with DOM `properties` such as className and onclick. */
export function create(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties)
  element.append(...children)
  return element
}

/** Create an SVG element. */
export function createSvg(tag, attributes, ...children) {
  const element = document.createElementNS('http://www.w3.org/2000/svg', tag)
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value)
  element.append(...children)
  return element
}

/** Set an element's text only if it changed, so that screen readers do not announce it again. */
export function setText(element, text) {
  if (element.textContent !== String(text)) element.textContent = text
}

/**
 * Reconcile `parent`'s children with `items` by key. Reusing elements preserves focus and in-progress clicks.
 *
 * @param getKey returns an item's unique key
 * @param createChild creates the element for a new item
 * @param updateChild renders an item into its element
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

/** Update the expand/collapse button of a list that hides `count` rows when collapsed. */
export function renderMoreButton(button, count, noun, isExpanded) {
  button.hidden = count <= 0
  button.ariaExpanded = isExpanded
  setText(button, isExpanded ? `Show fewer ${noun}s` : `Show ${count} more ${noun}${count === 1 ? '' : 's'}`)
}

/** Create a link to a task or job, such as t17. */
export const createLink = id => create('a', { href: `#${id}`, textContent: id })

/** Navigate to a task or job, such as t17, or without an id to the task list. */
export function navigate(id = '') {
  if (location.hash.slice(1) !== id) history.pushState(null, '', id ? `#${id}` : location.pathname)
  dispatchEvent(new Event('hashchange'))
}

/** Create a clickable, keyboard-accessible table row. */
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
