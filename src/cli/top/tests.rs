//! Tests that draw the `mutirao top` screen into memory.

use std::time::{Duration, Instant};

use mutirao_dashboard::ClusterState;
use ratatui::Terminal;
use ratatui::backend::TestBackend;
use ratatui::crossterm::event::KeyCode::{self, *};
use ratatui::style::Color;
use serde_json::json;

use super::view::{KeyAction, TopView};

/// Builds a cluster with `each` workers per master. m0 is overloaded and has borrowed the last worker, and m1 is dead.
fn cluster(masters: usize, each: usize) -> ClusterState {
    let mut state = json!({"now": 1002, "viewer": "m0", "throughput": {"990": 50, "995": 25}, "events": {
        "1": {"time": 990, "master": "m0", "about": "w1", "kind": "WORKER_JOINED", "text": "hello"},
        "2": {"time": 991, "master": "m2", "kind": "SATURATED", "text": "full"}}});
    for name in (0..masters).map(|n| format!("m{n}")) {
        state["masters"][&name] = json!({"id": name, "name": name, "status": "ALIVE"});
    }
    for n in 0..masters * each {
        let name = format!("w{n}");
        let home = format!("m{}", n / each);
        let at = if n + 1 == masters * each { "m0" } else { &home };
        state["workers"][&name] = json!({"id": name, "name": name, "home": home, "at": at, "slots": 1});
    }
    state["masters"]["m0"] = json!({"id": "a&b", "name": "m0", "status": "ALIVE", "native": true, "leader": true,
        "saturated": true, "hot": true, "waiting": 150, "running": 4, "capacity": 100, "release": 60, "oldest": 990,
        "services": {"sleep": {"waiting": 150, "running": 4, "failed": 2}}});
    state["masters"]["m1"] = json!({"name": "m1", "status": "TIMEOUT", "stale": 972});
    serde_json::from_value(state).unwrap()
}

fn view_of(state: ClusterState, unicode: bool) -> TopView {
    let mut view = TopView::new("here:1".to_owned(), false, unicode);
    view.update(state, Instant::now());
    view
}

/// Renders the screen as it looks `seconds` after the last update, with whitespace collapsed.
fn draw(view: &mut TopView, (width, height): (u16, u16), seconds: u64) -> String {
    let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
    terminal.draw(|frame| view.draw(frame, view.last_update.unwrap() + Duration::from_secs(seconds))).unwrap();
    assert!(terminal.backend().buffer().content.iter().all(|cell| cell.fg == Color::Reset), "colours are off");
    terminal.backend().to_string().split_whitespace().collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn shows(view: &mut TopView, keys: &[KeyCode], expected: &[&str]) -> String {
    let mut screen = draw(view, (80, 24), 0);
    for key in keys {
        view.press((*key).into());
        screen = draw(view, (80, 24), 0);
    }
    for text in expected.iter() {
        assert!(screen.contains(text), "no `{text}` in {screen}");
    }
    screen
}

#[test]
fn a_small_cluster_fits_on_one_screen_and_old_data_says_so() {
    let view = &mut view_of(cluster(3, 3), true);
    shows(view, &[], &["m0 3+1 4 150 12 s 100/60 ALIVE leader saturated", "m2 3-1", "w8 0/1 idle, lent to m0"]);
    shows(view, &[], &["▁█▅ 5.0 jobs/s, peak 10.0", "m0 2 4 150 sleep", "m0 00:16:30 hello"]);
    shows(view, &[], &["TIMEOUT (data 30 s old)", "w3 0/1 was idle"]);
    let lost = draw(view, (80, 24), 9);
    assert!(lost.contains("is LOST; this data is 9 s old"), "{lost}");
    assert_eq!(lost.matches("ALIVE").count(), lost.matches("was ALIVE").count());
    shows(view, &[Enter], &["60 ALIVE", "asking..."]);
    assert!(draw(view, (80, 24), 9).contains("60 was ALIVE"));
}

#[test]
fn a_worker_whose_slots_are_lent_stays_in_its_farm() {
    let mut state = cluster(3, 2);
    let worker = state.workers.get_mut("w4").unwrap();
    worker.running = 3;
    worker.slots = 4;
    worker.borrowers = [("m0".to_owned(), true), ("m1".to_owned(), true)].into_iter().collect();
    state.masters.get_mut("m2").unwrap().lent_slots = Some(3);
    shows(&mut view_of(state, true), &[], &["4, 2 lent", "ALIVE, lends 3 slots", "w4 3/4 busy, slots lent to m0, m1"]);
}

#[test]
fn a_large_cluster_is_folded_scrolled_and_filtered() {
    let view = &mut view_of(cluster(20, 50), true);
    shows(view, &[End], &[">m19 50-1", "of 20)"]);
    shows(view, &[Char(' ')], &[">m19", "w950"]);
    shows(view, &[End], &["> w999", "of 70)", "sleep", "full"]);
    shows(view, &[Char(' ')], &[">m19"]);
    let filtered = shows(view, &[Char('/'), Char('W'), Char('1'), Enter], &["w10 ", "hello"]);
    assert!(!filtered.contains("full"));
    shows(view, &[Esc, Tab], &["full"]);
    let Some(KeyAction::Ask(targets)) = view.press(Enter.into()) else { panic!("nothing is asked") };
    assert_eq!(targets[2], "/jobs?status=NOK&service=sleep&at=a%26b");
}

#[test]
fn alerts_come_first_with_their_remedy_and_long_lines_end_in_an_ellipsis() {
    let mut state = serde_json::to_value(cluster(3, 1)).unwrap();
    let text = format!("App mailer keeps crashing: {}", "why ".repeat(30));
    state["attention"]["3:mailer"] =
        json!({"urgent": true, "text": text, "remedy": "Read", "command": "app logs mailer"});
    state["apps"]["mailer"] = json!({"wanted": 2, "ready": 1});
    state["workers"]["w0"]["instances"] = json!(1);
    let view = &mut view_of(serde_json::from_value(state).unwrap(), true);
    let remedy = "Read: node app logs mailer --to here:1";
    let screen = shows(view, &[], &[remedy, "…", "mailer app, 1 of 2 ready", "w0 0/1 busy, 1 instance"]);
    assert!(screen.find("!! App mailer").unwrap() < screen.find("MASTERS").unwrap());
    shows(view, &[BackTab, Enter], &["why .", remedy]);
}

#[test]
fn it_sorts_and_hides_as_the_page_does() {
    let mut state = serde_json::to_value(cluster(3, 1)).unwrap();
    for (key, name) in [("m0", "lab10"), ("m1", "Lab9"), ("m2", "alphabet")] {
        state["masters"][key]["name"] = json!(name);
    }
    state["events"]["1"]["routine"] = json!(true);
    state["events"]["2"]["echo"] = json!(true);
    let view = &mut view_of(serde_json::from_value(state).unwrap(), true);
    let screen = shows(view, &[], &[]);
    assert!(["alphabet 1", "Lab9 1", "lab10 1"].map(|name| screen.find(name).unwrap()).is_sorted(), "{screen}");
    assert!(!screen.contains("hello") && !shows(view, &[Char('a')], &["hello"]).contains("full"));
}

#[test]
fn any_name_is_plain_text_at_any_size() {
    let mut state = cluster(3, 1);
    state.masters.get_mut("m0").unwrap().name = format!("\x1b[2J\u{9b}{}-end", "世".repeat(99));
    state.events.get_mut(&1).unwrap().text = "\x07\r\nç".to_owned();
    for unicode in [false, true] {
        let view = &mut view_of(state.clone(), unicode);
        shows(view, &[], &["-end 1+1", "saturated"]);
        let screens = [(1, 1), (9, 4), (40, 8), (300, 90)].map(|size| draw(view, size, 0)).concat();
        let all = screens + &view.text(state.clone()).replace('\n', " ");
        assert!(!all.contains(char::is_control) && all.is_ascii() != unicode, "{all}");
    }
}
