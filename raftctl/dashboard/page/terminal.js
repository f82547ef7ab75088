/** Turns a program's output into the text that a terminal would show, without colours. */

const MAX_CHARS = 100_000
const TOKEN = /\x1b\[([0-?]*)[ -/]*([@-~])|\x1b\][^\x07\x1b\n]*(?:\x07|\x1b\\)?|\x1b[ -/]*[0-~]|[\x00-\x08\x0a-\x1f]|([^\x00-\x08\x0a-\x1f]+)/g
const UNFINISHED_ESCAPE = /\x1b(?:\[[0-?]{0,99}|\][^\x07\x1b\n]{0,999}|[ -/]?)$/

export class Terminal {
  constructor() {
    Object.assign(this, { lines: [''], row: 0, column: 0, unfinished: '', isTruncated: false })
  }

  get text() { return this.lines.join('\n') }

  /** Apply a chunk of output, which may end within an escape sequence. */
  write(chunk) {
    const text = this.unfinished + chunk
    this.unfinished = UNFINISHED_ESCAPE.exec(text)?.[0] ?? ''
    for (const [token, argument, command, printable] of text.slice(0, text.length - this.unfinished.length).matchAll(TOKEN)) {
      if (printable) this.#print(printable)
      else this.#control(command ?? token, Number(argument) || 0)
    }
    this.#trim()
  }

  #print(text) {
    const line = this.lines[this.row].padEnd(this.column)
    this.lines[this.row] = line.slice(0, this.column) + text + line.slice(this.column + text.length)
    this.column += text.length
  }

  /** Apply the controls that progress bars use, and ignore all others. */
  #control(command, argument) {
    if (command === '\n') this.lines[++this.row] ??= ''
    if (command === 'A' || command === 'F') this.row = Math.max(0, this.row - (argument || 1))
    if (['\n', '\r', 'F', 'G'].includes(command)) this.column = 0
    if (command === '\b') this.column = Math.max(0, this.column - 1)
    if (command === 'K') this.lines[this.row] = argument ? '' : this.lines[this.row].slice(0, this.column)
  }

  /** Keep only the last MAX_CHARS characters. */
  #trim() {
    const { text, lines } = this
    if (text.length <= MAX_CHARS) return
    this.lines = text.slice(-MAX_CHARS).split('\n')
    this.row = Math.max(0, this.row - (lines.length - this.lines.length))
    this.column = Math.min(this.column, this.lines[this.row].length)
    this.isTruncated = true
  }
}
