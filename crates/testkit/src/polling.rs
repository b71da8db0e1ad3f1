//! Polls a future by hand, as far as it gets without an event.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

/// A future that is still busy after this many polls is spinning.
const MAX_POLLS: usize = 1_000_000;

/// Like `now_or_never`, for futures that yield, as each call of a `MemoryConn` does.
pub trait UntilStalled: Future + Sized {
    /// Polls the future for as long as it wakes itself. Returns `None` if it then waits for something else.
    ///
    /// # Panics
    ///
    /// If the future never stops waking itself.
    fn until_stalled(self) -> Option<Self::Output> {
        let mut future = pin!(tokio::task::unconstrained(self));
        let woken = Arc::new(Woken::default());
        let waker = Waker::from(woken.clone());
        for _ in 0..MAX_POLLS {
            match future.as_mut().poll(&mut Context::from_waker(&waker)) {
                Poll::Ready(output) => return Some(output),
                Poll::Pending if woken.0.swap(false, Ordering::SeqCst) => {}
                Poll::Pending => return None,
            }
        }
        panic!("the future spins");
    }
}

impl<F: Future> UntilStalled for F {}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::SeqCst);
    }
}
