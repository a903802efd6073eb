//! Detects a silent broker sooner than QUIC, whose timeout must also suit slow links.

use std::time::Duration;

use quinn::{Connection, VarInt};
use tokio::task::JoinSet;

use crate::transport::{KEEP_ALIVE, WINDOW_BYTES};

/// How often to check for received packets.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum silence of a nearby broker: it acknowledges a keep-alive immediately.
const SILENCE_MAX: Duration = Duration::from_secs(2);
/// Maximum silence in round trips, for a distant broker: it allows for several lost packets in a
/// row.
const SILENCE_ROUND_TRIPS: u32 = 32;

const _: () = assert!(KEEP_ALIVE.as_millis() * 2 <= SILENCE_MAX.as_millis());

/// Closes the connection when the broker is silent, while the returned set exists.
pub(crate) fn watch(connection: Connection) -> JoinSet<()> {
    let mut task = JoinSet::new();
    task.spawn(async move {
        let mut received = 0;
        let mut silent = Duration::ZERO;
        let mut window = WINDOW_BYTES;
        while silent < SILENCE_MAX.max(connection.rtt() * SILENCE_ROUND_TRIPS) {
            if tokio::time::timeout(CHECK_INTERVAL, connection.closed()).await.is_ok() {
                return;
            }
            let now = connection.stats().udp_rx.datagrams;
            // Counted in checks instead of time, because this program may have been suspended.
            silent = if now == received { silent + CHECK_INTERVAL } else { Duration::ZERO };
            received = now;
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
