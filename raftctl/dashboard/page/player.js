/** Playback controls for a recording, shown above the header. */

import { create, setText } from './dom.js'
import { formatTime } from './format.js'

const SPEEDS = [1, 5, 20, 100]
const UPDATE_MS = 200
const dateFormat = new Intl.DateTimeFormat('en-GB', { dateStyle: 'long', timeStyle: 'short' })

export function mountPlayer(recording) {
  const { start, end } = recording
  const title = create('h2', { textContent: `Recording of ${dateFormat.format(start)}` })
  const button = create('button')
  const speed = create('select', { ariaLabel: 'Speed' },
    ...SPEEDS.map(rate => create('option', { value: rate, textContent: `${rate} ×` })))
  const slider = create('input', { type: 'range', min: start, max: end, step: 'any', ariaLabel: 'Time' })
  const time = create('span', { className: 'muted' })
  const update = () => {
    setText(button, recording.isPlaying ? 'Pause' : 'Play')
    setText(time, `${formatTime(recording.now())} / ${formatTime(end)}`)
    slider.value = recording.now()
    slider.ariaValueText = formatTime(recording.now())
  }
  button.onclick = () => {
    const { isPlaying } = recording
    if (!isPlaying && recording.now() === end) recording.seek(start)
    recording.play(isPlaying ? 0 : Number(speed.value))
    update()
  }
  speed.onchange = () => { if (recording.isPlaying) recording.play(Number(speed.value)) }
  slider.oninput = () => recording.seek(Number(slider.value))
  document.querySelector('main').prepend(
    create('section', { className: 'panel bar', id: 'player', ariaLabel: 'Recording' }, title, button, speed, slider, time))
  update()
  setInterval(update, UPDATE_MS)
}
