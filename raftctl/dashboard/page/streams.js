/** Async iterators over byte streams. */

/** Yield decoded text as it arrives. */
export async function* readText(stream) {
  const reader = stream.pipeThrough(new TextDecoderStream()).getReader()
  for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) yield chunk.value
}

/** Yield complete lines. */
export async function* readLines(stream) {
  let buffer = []
  for await (const text of readText(stream)) {
    const [end, ...rest] = text.split('\n')
    buffer.push(end)
    for (const start of rest) {
      yield buffer.join('')
      buffer = [start]
    }
  }
}
