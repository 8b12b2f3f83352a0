//! A master whose disk is full.

use serde_json::json;

/// A file system of 1 MiB, mounted for one test.
struct Small(tempfile::TempDir);

impl Small {
    fn mount() -> Small {
        let directory = tempfile::tempdir().unwrap();
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=1m", "tmpfs"])
            .arg(directory.path())
            .status()
            .expect("mount starts");
        assert!(mounted.success(), "mounting needs root");
        Small(directory)
    }
}

impl Drop for Small {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount").arg("-l").arg(self.0.path()).status();
    }
}

#[test]
#[ignore = "needs root, to mount a tmpfs"]
fn a_full_disk_refuses_with_retry_and_loses_nothing() {
    let small = Small::mount();
    let data = small.0.path().to_str().unwrap().to_owned();
    let port = crate::support::ports::free_port();
    let start = || crate::support::NodeProcess::start_on(port, &["--name", "alpha", "--data-dir", &data]);
    let mut node = start();
    let mut accepted = Vec::new();
    let refused = loop {
        let key = format!("key-{}", accepted.len());
        let submit = json!({"TASK": "SUBMIT", "SERVICE": "nobody", "PARAMS": "x".repeat(4000), "KEY": key});
        let answer = node.ask(&submit.to_string());
        match answer["RESPONSE"].as_str() {
            Some("OK") => accepted.push(key),
            _ => break answer,
        }
        assert!(accepted.len() < 1000, "1 MiB never became full");
    };
    assert_eq!((&refused["ERROR"], &refused["RETRY"]), (&json!("STORE_FAILED"), &json!(true)), "{refused}");
    assert!(accepted.len() > 20, "only {} fitted", accepted.len());
    node.assert_healthy();
    let doctor = crate::support::process::command(["doctor", &node.address()]).output().unwrap();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("PROBLEM  disk"), "{doctor:?}");
    node.process.kill();
    let node = start();
    for key in &accepted {
        let answer = node.ask(&json!({"TASK": "RESULT", "KEY": key}).to_string());
        assert_eq!(answer["STATUS"], "QUEUED", "{key} was lost: {answer}");
    }
}
