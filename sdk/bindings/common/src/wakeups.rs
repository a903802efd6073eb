//! Tells the event loop of Python or JavaScript which operations to poll again.
//!
//! A *token* is the number by which the event loop identifies a waiting operation.

use std::sync::Arc;
use std::task::{Wake, Waker};

use parking_lot::Mutex;

/// The tokens of the woken operations of one event loop, in the order in which they were woken.
pub struct Wakeups {
    tokens: Mutex<Vec<u32>>,
    /// Makes the event loop call [`Wakeups::take`].
    notify: Box<dyn Fn() + Send + Sync>,
}

/// The waker of one operation, which adds the operation's token to the wakeups of its event loop.
struct TokenWaker {
    token: u32,
    wakeups: Arc<Wakeups>,
}

impl Wakeups {
    /// Creates an empty list of tokens. `notify` must make the event loop call
    /// [`take`](Self::take). It is called, on any thread, for the first token after each `take`,
    /// and must not block.
    pub fn new(notify: impl Fn() + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { tokens: Mutex::default(), notify: Box::new(notify) })
    }

    /// Returns a waker that adds `token` to the list when it is woken.
    pub fn waker(self: &Arc<Self>, token: u32) -> Waker {
        Arc::new(TokenWaker { token, wakeups: Arc::clone(self) }).into()
    }

    /// Removes and returns the tokens. A token may repeat, or belong to an operation that has
    /// ended.
    pub fn take(&self) -> Vec<u32> {
        std::mem::take(&mut self.tokens.lock())
    }
}

impl Wake for TokenWaker {
    fn wake(self: Arc<Self>) {
        let Self { token, wakeups } = &*self;
        let mut tokens = wakeups.tokens.lock();
        tokens.push(*token);
        let is_first = tokens.len() == 1;
        drop(tokens);
        if is_first {
            (wakeups.notify)();
        }
    }
}
