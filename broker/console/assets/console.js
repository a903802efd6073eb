"use strict";

// Keeps the page's content up to date while it is visible.
const main = document.querySelector("main[data-live]");
let updates;

const morphing = {
  morphStyle: "innerHTML",
  ignoreActiveValue: true,
  callbacks: {
    // Preserve form input and expanded sections.
    beforeNodeMorphed: node => !(node instanceof HTMLFormElement && node.dataset.touched),
    beforeAttributeUpdated: (name, node) => !(name === "open" && node instanceof HTMLDetailsElement),
  },
};

function follow() {
  updates?.close();
  if (!main || document.hidden) return;
  updates = new EventSource(location.href);
  let hasFollowed = false;
  updates.onopen = () => {
    hasFollowed = true;
    delete document.body.dataset.offline;
  };
  updates.onmessage = event => Idiomorph.morph(main, event.data, morphing);
  updates.onerror = () => {
    // Unless closed, the browser reconnects automatically.
    if (updates.readyState === EventSource.CLOSED) return check(hasFollowed);
    document.body.dataset.offline = "yes";
  };
}

// Reloads the page once the broker is back, possibly to sign in again. A page whose stream never
// opened is too large or exceeds the stream limit, so it reloads only on a redirect.
async function check(hasFollowed) {
  const response = await fetch(location.href, { method: "HEAD" }).catch(() => undefined);
  if (!response || response.status >= 500) {
    document.body.dataset.offline = "yes";
    setTimeout(check, 3000, true);
  } else if (hasFollowed || response.redirected) {
    location.reload();
  }
}

document.addEventListener("visibilitychange", follow);
document.addEventListener("input", event => {
  if (event.target.form) event.target.form.dataset.touched = "yes";
});
follow();

// Links from `logmill console` carry the token in the URL fragment, which browsers never send.
const signIn = document.getElementById("sign-in");
if (signIn && location.hash.length > 1) {
  signIn.token.value = location.hash.slice(1);
  history.replaceState(null, "", location.pathname + location.search);
  signIn.requestSubmit();
}
