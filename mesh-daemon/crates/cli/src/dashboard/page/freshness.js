// Fetches the picture, knows its age, and says in the header whether it is current.

import { $, badge, duration, show } from './elements.js';

const POLL_INTERVAL = 2000, TICK_INTERVAL = 500;
// meshctl dashboard answers a request for the picture within two seconds, whatever the daemon does.
const PICTURE_TIMEOUT = 6000;
// An older picture is not current, although no request has failed.
const MAX_AGE = 10_000;
const SILENCE = 'meshctl dashboard does not answer.';

// `stamp` has the age that the picture had at a time. `problem` is a sentence, and `verdict` the kind and text of a badge.
const state = { stamp: null, problem: '', verdict: null, hasLeader: true, isPolling: false, timer: 0 };

// The monotonic clock stands still while a laptop sleeps, and the other one may be set back.
const now = () => ({ monotonic: performance.now(), wall: Date.now() });
const elapsed = (then) => Math.max(performance.now() - then.monotonic, Date.now() - then.wall);

// The text at a path. The message of an error is a sentence; `lateness` is that of a timeout.
export async function get(path, timeout, lateness) {
  const options = { headers: { Authorization: `Bearer ${sessionStorage.token}` }, signal: AbortSignal.timeout(timeout) };
  const [isOk, text] = await fetch(path, options).then(async (response) => [response.ok, await response.text()])
    .catch(() => [false, options.signal.aborted ? lateness : SILENCE]);
  if (!isOk) throw new Error(text);
  return text;
}

function showAge() {
  const { stamp, problem, verdict, hasLeader } = state, age = stamp && stamp.age + elapsed(stamp.at);
  const isOld = Boolean(stamp && (problem || age > MAX_AGE));
  document.body.classList.toggle('old', isOld);
  show('age', stamp && `${duration(age)} old`);
  show('verdict', isOld ? badge('warn', 'not current') : problem ? badge('warn', 'unknown') : verdict && badge(...verdict));
  const notice = isOld ? `${problem} What you see is no longer current.`.trim()
    : problem || (hasLeader ? '' : 'The manager reaches no leader, so what you see may be outdated.');
  show('error', notice);
  $('error').hidden = !notice;
}

// What the picture says of the swarm. The header shows it only while the picture is current.
export function judge(verdict, hasLeader) {
  Object.assign(state, { verdict, hasLeader });
}

async function poll(take) {
  clearTimeout(state.timer);
  if (state.isPolling || document.hidden) return;
  state.isPolling = true;
  try {
    // The age counts from the request, because the answer may wait in a frozen tab.
    const at = now(), report = JSON.parse(await get('picture', PICTURE_TIMEOUT, SILENCE));
    if (report.picture) {
      take(report.picture);
      state.stamp = { age: report.age, at };
    }
    state.problem = report.problem ?? '';
  } catch (error) {
    state.problem = error.message;
  }
  showAge();
  Object.assign(state, { isPolling: false, timer: setTimeout(poll, POLL_INTERVAL, take) });
}

// Passes each new picture to `take`. A tab in the background asks for none.
export function watch(take) {
  setInterval(showAge, TICK_INTERVAL);
  document.addEventListener('visibilitychange', () => {
    showAge();
    poll(take);
  });
  poll(take);
}
