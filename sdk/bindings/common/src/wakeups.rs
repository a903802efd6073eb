//! Tells an event loop which operations to poll again.

use std::sync::Arc;
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The tokens of the woken operations of one event loop, in the order in which they were woken.
pub struct Wakeups {
    tokens: Mutex<Vec<u32>>,
    notify: Box<dyn Fn() + Send + Sync>,
}

struct Token(u32, Arc<Wakeups>);

impl Wakeups {
    /// `notify` must make the event loop call [`take`](Self::take). It is called on any thread, for the first token
    /// since then, and must not block.
    pub fn new(notify: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { tokens: Mutex::default(), notify: Box::new(notify) })
    }

    /// A waker that adds a token.
    pub fn waker(self: &Arc<Self>, token: u32) -> Waker {
        Arc::new(Token(token, Arc::clone(self))).into()
    }

    /// Removes the tokens. One may repeat, or belong to an operation that has ended.
    pub fn take(&self) -> Vec<u32> {
        std::mem::take(&mut self.tokens.lock())
    }
}

impl Wake for Token {
    fn wake(self: Arc<Self>) {
        let Self(token, wakeups) = &*self;
        let mut tokens = wakeups.tokens.lock();
        tokens.push(*token);
        let is_first = tokens.len() == 1;
        drop(tokens);
        if is_first {
            (wakeups.notify)();
        }
    }
}
