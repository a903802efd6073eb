//! Detects an unresponsive broker sooner than QUIC's idle timeout, which must also suit slow links.

use std::time::Duration;

use quinn::{Connection, VarInt};
use tokio::task::JoinSet;

use crate::transport::{KEEP_ALIVE, Lost, WINDOW_BYTES};

/// How often the watcher checks whether packets have arrived from the broker.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The time without a packet after which the connection to a nearby broker is closed. A running
/// broker acknowledges each keep-alive immediately.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// The number of round-trip times without a packet after which the connection to a distant broker
/// is closed, if that is longer than the fixed limit `SILENCE_MAX`. It allows for several lost
/// packets in a row.
const SILENCE_ROUND_TRIPS: u32 = 32;

const _: () = assert!(KEEP_ALIVE.as_millis() * 2 <= SILENCE_MAX.as_millis());

/// Starts a task that closes the connection once no packet has arrived for too long, or its path is
/// `lost`. Dropping the returned set stops the task.
pub(crate) fn watch(connection: Connection, lost: Lost) -> JoinSet<()> {
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut received = 0;
        let mut silent = Duration::ZERO;
        let mut window = WINDOW_BYTES;
        while silent < SILENCE_MAX.max(connection.rtt() * SILENCE_ROUND_TRIPS) {
            tokio::select! {
                biased;
                _ = connection.closed() => return,
                _ = lost.wait() => break,
                () = tokio::time::sleep(CHECK_INTERVAL) => {}
            }

            let datagrams = connection.stats().udp_rx.datagrams;
            // Counted in checks instead of time, because this program may have been suspended.
            silent = if datagrams == received { silent + CHECK_INTERVAL } else { Duration::ZERO };
            received = datagrams;
            if silent > KEEP_ALIVE {
                // QUIC probes at growing intervals. Growing the window by a byte sends a packet
                // now, to which a restarted broker responds with a reset.
                window = window.saturating_add(1);
                connection.set_receive_window(window.into());
            }
        }
        tracing::debug!(?silent, "the broker is silent; closing the connection");
        connection.close(VarInt::from_u32(0), b"silent");
    });
    task
}
