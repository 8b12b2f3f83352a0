//! Tests `--preemptible` and `job requeue` in a lab whose two machines are both masters.

use crate::lab::invited;
use crate::support::account::Account;
use crate::support::site::SecuredDir;

/// A command that prints its checkpoint if it has one, and otherwise runs until it is stopped and then saves one.
const SAVES: &str = "--attempts 1 --checkpoint state -- sh -c 'test -e state && exec cat state; \
    trap \"echo saved > state; exit\" TERM; echo > ~/$JOB_ID; while :; do sleep 0.1; done' | cut -d ' ' -f 1";

#[test]
fn a_preempted_or_requeued_job_resumes_from_its_checkpoint() {
    let alpha = Account::new();
    alpha.ok("node up --host 127.0.0.1 --port 0 --slots 2 --grace 1 --name alpha --has gpu=2");
    let beta = invited(&alpha, "--master", "--host 127.0.0.1 --port 0 --slots 1 --grace 1 --name beta");
    let ana = invited(&alpha, "--client ana", "");
    let bob = invited(&beta, "--client bob", "");
    let [older, younger] = [(); 2].map(|()| {
        let job = ana.ok(&format!("node submit --needs gpu --preemptible {SAVES}"));
        alpha.until(&format!("test -e ~/{job}"));
        job
    });
    let assert_resumed = |job: &str| {
        let result = ana.ok(&format!("node job show --wait {job}"));
        assert!(result.contains(r#""STDOUT":"saved\n""#), "{result}");
    };

    assert_eq!(bob.ok("node submit --wait --needs gpu -- printenv NEEDS_GPU"), "1");
    assert_resumed(&younger);

    bob.fails(&format!("node job requeue {older}"), "only that user or an administrator");
    ana.ok(&format!("node job requeue {older}"));
    assert_resumed(&older);
    ana.fails(&format!("node job requeue {older}"), "only a running job");
}

#[test]
fn a_token_requeues_only_the_jobs_of_its_own_user_even_if_either_has_no_name() {
    let site = SecuredDir::new();
    site.token("ana", "--role client --subject ana");
    site.token("nameless", "--role client");
    site.token("admin", "--role admin");
    let master = site.node("--secret-file secret");
    let to = master.address();
    for (owner, other) in [("ana", "nameless"), ("nameless", "ana")] {
        let submitted = site.ok(&format!("submit --to {to} --token-file {owner} primes.count"));
        let requeue = format!("job requeue --to {to} {}", submitted.split_whitespace().next().unwrap());
        site.fails(&format!("{requeue} --token-file {other}"), 1, "only that user or an administrator");
        for allowed in [owner, "admin"] {
            site.fails(&format!("{requeue} --token-file {allowed}"), 1, "only a running job");
        }
    }
}
