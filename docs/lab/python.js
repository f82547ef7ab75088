/** Loads Python and the lab's engine, and shows the progress. */

import { byId, setText } from './dashboard/dom.js'

async function get(path) {
  const response = await fetch(path)
  if (!response.ok) throw new Error(`the server returned ${response.status} for ${path}`)
  return response
}

/** Fetch a file into the browser's cache. Pyodide does not report its own progress. */
async function preload(path) {
  const progress = byId('progress')
  const reader = (await get(path)).body.getReader()
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
    progress.value += chunk.value.length
    setText(byId('loading-text'), `Loading Python: ${Math.round(100 * progress.position)}%`)
  }
}

async function startPython() {
  const { loadPyodide } = await import('./pyodide/pyodide.js')
  const { default: createPyodideModule } = await import('./pyodide/pyodide.asm.js')
  return new Promise((resolve, reject) => {
    // The native function fails if the server sends the wrong MIME type for .wasm, and Pyodide hangs on any failure
    // here instead of reporting it.
    WebAssembly.instantiateStreaming = (response, imports) => response
      .then(file => file.arrayBuffer())
      .then(bytes => WebAssembly.instantiate(bytes, imports))
      .catch(reject)
    loadPyodide({ createPyodideModule }).then(resolve, reject)
  })
}

/** Return the `Lab` of engine.py. */
export async function loadLab() {
  const sizes = await (await get('sizes.json')).json()
  byId('progress').max = Object.values(sizes).reduce((sum, size) => sum + size)
  // Wait for all files even if one fails: their progress would overwrite the error message.
  const downloads = Object.keys(sizes).map(preload)
  await Promise.allSettled(downloads)
  await Promise.all(downloads)

  byId('progress').removeAttribute('value')
  setText(byId('loading-text'), 'Starting Python and the Raft core…')
  const python = await startPython()
  python.unpackArchive(await (await get('lab.zip')).arrayBuffer(), 'zip')
  return python.pyimport('docs.lab.engine').Lab()
}
