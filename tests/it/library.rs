//! The library as programs use it: they run nodes, submit and follow jobs, and share a lock.

use std::sync::mpsc::channel;
use std::time::Duration;

use mutirao::{
    Client, Error, EventKind, Failure, JobStatus, JobsQuery, Master, Running, StartError, Stop, Stream, Submit, Worker,
    json,
};

const SOON: Duration = Duration::from_secs(20);

/// Starts a master, and a worker with an echo service.
fn farm() -> (Running, Running, Client) {
    let master = Master::new().port(0).start().unwrap();
    let worker = Worker::new().master(master.address()).ephemeral().slots(2);
    let worker = worker.method("echo.run", |params, context| {
        context.print(Stream::Out, "heard\n");
        match params.as_str() {
            Some("no") => Err(Failure::refused("that word is not said here")),
            _ => Ok(params.clone()),
        }
    });
    let worker = worker.method("echo.twice", |params, _| Ok(json!([params, params]))).start().unwrap();
    let client = Client::new(master.address()).unwrap();
    (master, worker, client)
}

fn end(node: Running) {
    node.stop();
    assert_eq!(node.join().unwrap(), Stop::Graceful);
}

#[test]
fn a_job_is_followed_to_its_result_or_to_the_reason_why_it_has_none() {
    let (master, worker, mut client) = farm();
    let job = client.submit("echo", json!({"n": 1})).unwrap();
    assert_eq!(client.wait(&job).unwrap(), json!({"n": 1}));
    let job = Submit { delay: Duration::from_millis(200), ..Submit::to("echo.run", &json!("x")).unwrap() };
    let job = client.submit_job(job).unwrap().job_id;
    let mut printed = Vec::new();
    assert_eq!(client.follow(&job, |output| printed.extend_from_slice(&output.data)).unwrap(), "x");
    assert_eq!(printed, b"heard\n");

    let refused = client.submit("echo", json!("no")).unwrap();
    let error = client.wait(&refused).unwrap_err();
    assert!(!error.retry() && error.to_string().ends_with("NOK: that word is not said here"), "{error}");
    assert!(matches!(error, Error::Job(job) if job.status == JobStatus::Nok));

    let waits = client.submit("nobody.run", json!(null)).unwrap();
    assert_eq!(client.status(&waits, Duration::ZERO).unwrap().status, JobStatus::Queued);
    assert_eq!(client.cancel(&waits).unwrap().status, JobStatus::Cancelled);
    let ended = JobsQuery { status: Some(JobStatus::Ok), ..JobsQuery::default() };
    let ids = |query| client.jobs(query).unwrap().into_iter().map(|job| job.job_id).collect::<Vec<_>>();
    let mut ids = ids;
    assert_eq!((ids(ended).len(), ids(JobsQuery::default()).len()), (2, 4));
    end(worker);
    end(master);
}

#[test]
fn a_service_is_called_without_a_job_and_an_error_says_whether_to_try_again() {
    let (master, worker, mut client) = farm();
    // Wait for a job first, because the worker may not have joined yet.
    let served = client.submit("echo.twice", json!(1)).and_then(|job| client.wait(&job));
    assert_eq!(served.unwrap(), json!([1, 1]));
    assert_eq!(client.call("echo.twice", json!(2)).unwrap(), json!([2, 2]));
    assert!(client.ask(&json!({"TASK": "LOAD"})).unwrap()["CPU"].is_number());
    let nobody = client.call("nobody.run", json!(null)).unwrap_err();
    assert!(nobody.retry() && nobody.to_string().contains("NO_SERVICE"), "{nobody}");
    let misspelt = client.call("a.b.c", json!(null)).unwrap_err();
    assert!(!misspelt.retry() && misspelt.to_string().contains("SERVICE.METHOD"), "{misspelt}");
    end(worker);
    end(master);
    assert!(client.call("echo.twice", json!(3)).unwrap_err().retry());
}

#[test]
fn a_lock_is_held_by_one_program_until_it_is_dropped() {
    let master = Master::new().port(0).start().unwrap();
    let client = Client::new(master.address()).unwrap();
    let first = client.lock("report").unwrap();
    assert!(first.is_held() && client.try_lock("report").unwrap().is_none());
    let fence = first.fence();
    drop(first);
    let second = client.try_lock("report").unwrap().expect("it is free");
    assert!(second.is_held() && second.fence() > fence);
    drop(second);
    end(master);
}

#[test]
fn events_are_seen_inside_a_node_and_from_outside() {
    let (events, seen) = channel();
    let master = Master::new().port(0).on_event(move |event| _ = events.send(event.kind)).start().unwrap();
    let outside = Client::new(master.address()).unwrap().events().unwrap();
    let worker = Worker::new().master(master.address()).ephemeral().start().unwrap();
    let joined = outside.map(Result::unwrap).find(|event| event.kind == EventKind::WorkerJoined);
    assert!(joined.is_some());
    while seen.recv_timeout(SOON).unwrap() != EventKind::WorkerJoined {}
    end(worker);
    end(master);
}

#[test]
fn a_master_finds_its_jobs_again_and_no_two_masters_share_them() {
    let dir = tempfile::tempdir().unwrap();
    let start = || Master::new().port(0).data_dir(dir.path()).start();
    let master = start().unwrap();
    let job = Client::new(master.address()).unwrap().submit("later.run", json!(7)).unwrap();
    let error = start().map(|_| ()).unwrap_err();
    assert!(matches!(error, StartError::State(_)) && error.to_string().contains("in use"), "{error}");
    end(master);
    let master = start().unwrap();
    let worker = Worker::new().master(master.address()).ephemeral().method("later.run", |params, _| Ok(params.clone()));
    let worker = worker.start().unwrap();
    assert_eq!(Client::new(master.address()).unwrap().wait(&job).unwrap(), 7);
    end(worker);
    end(master);
}

#[test]
fn invalid_settings_are_an_error_when_the_node_starts() {
    let start = |master: Master| master.start().map(|_| ()).unwrap_err().to_string();
    assert!(start(Master::new().port(0).peer("lab")).contains("has no port"));
    assert!(start(Master::new().port(0).method("a b", |_, _| Ok(json!(null)))).contains("SERVICE.METHOD"));
    let open = Master::new().listen(([0, 0, 0, 0], 0).into()).with(|setup| setup.services.allow_exec = true);
    assert!(start(open).contains("any command"));
}
