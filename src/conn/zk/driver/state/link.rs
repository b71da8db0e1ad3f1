//! `Link`: the network connection of a driver, or its attempt to get one.
//!
//! ```text
//!        a call or a session needs a server             success
//!  Idle ───────────────────────────────────▶ Dialling ───────────▶ Up
//!   ▲                                          │   ▲               │ │
//!   │                                  failure │   └─── broken, ───┘ │ unhealthy
//!   │                                          ▼        or moved     │
//!   └─────────────────────────────────────── Pausing ◀───────────────┘
//! ```
//!
//! The end of the session leads to `Idle` from any state.

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::time::{Sleep, sleep};

use crate::conn::zk::client::{BreakCause, ClientHandle, Transport};
use crate::conn::zk::dial::{DialError, Dialled};

/// The connection to a server.
#[derive(Default)]
pub(crate) struct Link(LinkPhase);

#[derive(Default)]
enum LinkPhase {
    #[default]
    Idle,
    Dialling(BoxFuture<'static, Result<Dialled, DialError>>),
    Pausing(Pin<Box<Sleep>>),
    Up {
        transport: Transport,
        health: Health,
        /// Whether to move to other servers when no call is pending.
        is_moving: bool,
    },
}

/// The state of a connection that the client crate considers connected, from best to worst.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Health {
    Good,
    /// A call has failed with `ConnectionLoss`. A gateway may still serve the calls for its other cells.
    Failing,
    /// It is silent or broken.
    Dead,
}

/// The end of a phase. After `Broken` the link stays up, so that its last replies can be handled; otherwise it is idle.
pub(crate) enum LinkChange {
    Dialled(Box<Dialled>),
    DialFailed(DialError),
    PauseOver,
    Broken(BreakCause),
}

impl Link {
    pub(crate) fn dialling(dial: BoxFuture<'static, Result<Dialled, DialError>>) -> Self {
        Link(LinkPhase::Dialling(dial))
    }

    pub(crate) fn pausing(pause: Duration) -> Self {
        Link(LinkPhase::Pausing(Box::pin(sleep(pause))))
    }

    pub(crate) fn up(transport: Transport) -> Self {
        Link(LinkPhase::Up { transport, health: Health::Good, is_moving: false })
    }

    /// Waits until the current phase ends. Never returns while idle. Cancel-safe.
    pub(crate) async fn changed(&mut self) -> LinkChange {
        let change = match &mut self.0 {
            LinkPhase::Idle => pending().await,
            LinkPhase::Dialling(dial) => match dial.await {
                Ok(dialled) => LinkChange::Dialled(Box::new(dialled)),
                Err(err) => LinkChange::DialFailed(err),
            },
            LinkPhase::Pausing(pause) => {
                pause.await;
                LinkChange::PauseOver
            }
            LinkPhase::Up { transport, .. } => return LinkChange::Broken(transport.broken().await),
        };
        self.0 = LinkPhase::Idle;
        change
    }

    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.0, LinkPhase::Idle)
    }

    pub(crate) fn is_pausing(&self) -> bool {
        matches!(self.0, LinkPhase::Pausing(_))
    }

    /// Returns the connection, even if it has just broken.
    pub(crate) fn transport(&self) -> Option<&Transport> {
        match &self.0 {
            LinkPhase::Up { transport, .. } => Some(transport),
            _ => None,
        }
    }

    /// Returns the client while it is connected.
    pub(crate) fn client(&self) -> Option<&ClientHandle> {
        self.transport().map(|transport| &transport.client).filter(|client| client.is_connected())
    }

    /// Makes the link idle, and returns its connection.
    pub(crate) fn take(&mut self) -> Option<Transport> {
        match std::mem::take(&mut self.0) {
            LinkPhase::Up { transport, .. } => Some(transport),
            _ => None,
        }
    }

    /// Asks for a new connection at once, if the link is up.
    pub(crate) fn mark_dead(&mut self) {
        self.worsen(Health::Dead);
    }

    /// Asks for a new connection after the calls in flight, and stops further calls, if the link is up.
    pub(crate) fn mark_failing(&mut self) {
        self.worsen(Health::Failing);
    }

    fn worsen(&mut self, to: Health) {
        if let LinkPhase::Up { health, .. } = &mut self.0 {
            *health = to.max(*health);
        }
    }

    /// Whether the link is up, but must send no further calls.
    pub(crate) fn is_unhealthy(&self) -> bool {
        matches!(self.0, LinkPhase::Up { health: Health::Failing | Health::Dead, .. })
    }

    pub(crate) fn is_failing(&self) -> bool {
        matches!(self.0, LinkPhase::Up { health: Health::Failing, .. })
    }

    /// Asks for a new connection after the pending calls, if the link is up.
    pub(crate) fn mark_moving(&mut self) {
        if let LinkPhase::Up { is_moving, .. } = &mut self.0 {
            *is_moving = true;
        }
    }

    pub(crate) fn is_moving(&self) -> bool {
        matches!(self.0, LinkPhase::Up { is_moving: true, .. })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_survives_a_cancelled_wait_and_ends_once() {
        let mut link = Link::pausing(Duration::from_secs(1));
        assert!(link.changed().now_or_never().is_none());
        assert!(!link.is_idle());
        assert!(matches!(link.changed().await, LinkChange::PauseOver));
        assert!(link.is_idle() && link.changed().now_or_never().is_none());
    }
}
