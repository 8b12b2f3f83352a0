//! Turns the steps of a case into one shell line that sends the same bytes in the same order, with one netcat per
//! connection.
//!
//! A line ends by itself, and works with the netcats of OpenBSD, macOS and nmap and with the traditional one.

use mutirao_sorted::Order;

use super::dialect::kind;
use crate::socket::{Channel, Event, Step, Way};

/// A longer conversation is cut after this many writes.
const MAX_WRITES: usize = 16;

/// A `printf` command for exactly this text. It has only printable ASCII, and writes a long run of blanks or `x`
/// briefly.
fn printf(text: &str) -> String {
    let mut format = String::new();
    let mut arguments = String::new();
    for run in text.as_bytes().chunk_by(|a, b| a == b) {
        format += &match run[0] {
            byte @ (b'x' | b' ') if run.len() > 100 => {
                arguments += &format!(" \"$(printf %0{}d 0 | tr 0 '{}')\"", run.len(), char::from(byte));
                "%s".to_owned()
            }
            b'\n' => "\\n".repeat(run.len()),
            b'%' => "%%".repeat(run.len()),
            byte @ (b'\'' | b'\\' | b'`' | ..b' ' | 127..) => format!("\\{byte:03o}").repeat(run.len()),
            byte => char::from(byte).to_string().repeat(run.len()),
        };
    }
    format!("printf '{format}'{arguments}")
}

/// Defines `n`, which waits for the next line and shows it. It answers heartbeats, since they come at any time.
const NEXT: &str = r#"n() { while read -r l; do printf '%s\n' "$l" | cat -v >&2; case $l in *HEARTBEAT*) echo '{"SERVER_UUID":"CHECKER","TASK":"HEARTBEAT","RESPONSE":"ALIVE"}';; *) return;; esac; done; }"#;

/// Plays a listening port for 15 s. It goes by the lines that arrive, because the program decides when it calls.
fn listener(steps: &[&Step], port: Channel) -> String {
    let own = steps.iter().filter(|step| step.channel.address == port.address && step.channel.way == port.way);
    let turns = own.take(2 * MAX_WRITES).map(|step| match step.event {
        Event::Sent => format!("{}; sleep 0.3; ", printf(&step.text)),
        _ => "n; ".to_owned(),
    });
    let turns: String = turns.collect();
    let turns = turns.strip_prefix("n; ").unwrap_or(&turns);
    let (udp, keep) = if port.way == Way::Accepted { ("", "-k ") } else { ("u", "") };
    let ip = port.address.ip();
    // The traditional netcat takes the address in options, which the others refuse, and serves only one connection.
    let address =
        format!("$(nc -h 2>&1 | grep -q v1.10 && echo -s {ip} -p || echo {keep}{ip}) {}", port.address.port());
    format!("({NEXT}; f=$(mktemp -u); mkfifo $f; (n; {turns}n) <$f | nc -l{udp} {address} >$f & {}; rm $f)", stop(15))
}

/// Ends the latest netcat after this many seconds. The netcats disagree on `-w` and `-q`, and macOS has no `timeout`.
fn stop(seconds: u128) -> String {
    format!("sleep {seconds}; kill $! 2>&-")
}

/// `None` if nothing was exchanged.
pub(super) fn line(steps: &[Step]) -> Option<String> {
    let listens = |step: &&Step| matches!(step.channel.way, Way::Accepted | Way::UdpAnswered);
    let matters = |step: &&Step| !step.text.is_empty() && !step.text.contains("HEARTBEAT");
    // A master calls its neighbour in every case. That belongs to the case only if it is more than a request for help.
    let dials = steps.iter().any(|step| step.event == Event::Sent && !listens(&step));
    let is_routine =
        |step: &&Step| dials && ["help", "rejected"].contains(&kind(&step.text.parse().unwrap_or_default()));
    let heard: Vec<&Step> = steps.iter().filter(listens).filter(matters).filter(|step| !is_routine(step)).collect();
    let mut jobs: Vec<String> = heard.iter().map(|step| listener(&heard, step.channel)).collect();
    jobs.order();
    jobs.dedup();
    // The writes of each connection, with their times in tenths of a second.
    let mut talks: Vec<(Channel, Vec<(u128, &str)>)> = Vec::new();
    let mut writes: Vec<&Step> = steps.iter().filter(|step| step.event == Event::Sent && !listens(step)).collect();
    // Polling is shortened to its first two rounds and its last.
    let same = |a: &Step, b: &Step| a.text == b.text && a.channel.address == b.channel.address;
    for at in (2..writes.len().saturating_sub(1)).rev() {
        if writes[at - 2..=at + 1].iter().all(|other| same(other, writes[at])) {
            writes.remove(at);
        }
    }
    let mut clock = 0;
    let mut last = None;
    for step in writes.into_iter().take(MAX_WRITES) {
        clock += last.replace(step.at).map_or(0, |last| ((step.at - last).as_millis() / 100).max(3));
        match talks.iter_mut().find(|(channel, _)| *channel == step.channel) {
            Some((_, writes)) => writes.push((clock, &step.text)),
            None => talks.push((step.channel, vec![(clock, &step.text)])),
        }
    }
    if talks.is_empty() && jobs.is_empty() {
        return steps.iter().find(listens).map(|step| listener(&[], step.channel));
    }
    let sleep = |tenths| if tenths == 0 { String::new() } else { format!("sleep {}.{}; ", tenths / 10, tenths % 10) };
    for (channel, writes) in talks {
        let start = writes.first().map_or(0, |write| write.0);
        let mut input = String::new();
        let mut now = start;
        for (at, text) in writes {
            input += &format!("{}{}; ", sleep(at - now), printf(text));
            now = at;
        }
        let hung_up = steps.iter().any(|step| step.channel == channel && step.event == Event::HungUp);
        let idle = if hung_up { (now - start) / 10 + 1 } else { (clock - start) / 10 + 2 };
        let stay = idle - (now - start) / 10;
        let flags = if channel.way == Way::UdpAsked { " -u" } else { "" };
        let ip = channel.address.ip();
        let port = channel.address.port();
        jobs.push(format!("( {}({input}sleep {stay}) | nc{flags} {ip} {port} & {})", sleep(start), stop(idle)));
    }
    Some(match jobs.as_slice() {
        [only] => only.clone(),
        _ => format!("( {}wait )", jobs.iter().map(|job| format!("{job} & ")).collect::<String>()),
    })
}
