//! A program with an embedded node: it joins a cluster and prints which peers come and go.
//!
//! ```sh
//! cargo run --example watch -- 127.0.0.1:9101
//! ```
//!
//! Pass the address of a running node. The program listens on a free port, so that the other node can connect back, and
//! exits when the first peer is lost.

use std::sync::mpsc::channel;

use mutirao::{Event, EventKind, Master};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let peer = std::env::args().nth(1).ok_or("give the address of a node, such as 127.0.0.1:9101")?;
    let (events, seen) = channel();
    // The closure runs on the node's own thread, so it must not block. Sending fails harmlessly while the program
    // exits.
    let pass_on = move |event: &Event| drop(events.send(event.clone()));
    let node = Master::new().port(0).name("watcher").peer(peer).on_event(pass_on).start()?;
    println!("listening on {}", node.address());
    for event in seen {
        let who = event.address.map(|address| address.to_string()).unwrap_or_default();
        println!("{} {who}: {}", event.kind.as_str(), event.detail);
        if matches!(event.kind, EventKind::PeerTimeout | EventKind::PeerLeft) {
            break;
        }
    }
    node.stop();
    node.join()?;
    Ok(())
}
