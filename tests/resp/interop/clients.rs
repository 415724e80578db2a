//! Unchanged clients and libraries. The programs in `scripts/` hold the assertions for libraries,
//! and each uses a database of its own.

use std::cell::LazyCell;
use std::process::Command;

use super::{path, port, run};
use crate::harness::{Cluster, tools};

/// Runs a script against two nodes, and asserts that it reaches its end.
#[track_caller]
fn run_script(mut interpreter: Command, cluster: &Cluster, script: &str, args: &[&str]) {
    interpreter.arg(path("scripts").join(script));
    interpreter.args([port(cluster, 1), port(cluster, 2)]);
    let finished = run(interpreter.args(args), b"");
    assert!(
        finished.status == 0 && finished.text() == "ok\n",
        "{interpreter:?} failed:\n{}{}",
        finished.text(),
        finished.stderr
    );
}

#[test]
#[ignore = "slow"]
fn redis_py_django_and_flask_limiter_work_unchanged() {
    if tools::python().is_none() {
        return;
    }
    let cluster = Cluster::start_with_resp(3);
    for (script, args) in [
        ("use_redis_py.py", &["2"][..]),
        ("use_redis_py.py", &["3"]),
        ("use_django.py", &[]),
        ("use_flask_limiter.py", &[]),
    ] {
        run_script(tools::python().expect("Python"), &cluster, script, args);
    }
}

#[test]
#[ignore = "slow"]
fn ioredis_node_redis_and_redlock_work_unchanged() {
    if tools::node().is_none() {
        return;
    }
    let cluster = Cluster::start_with_resp(3);
    for script in ["use_ioredis.cjs", "use_node_redis.cjs", "use_redlock.cjs"] {
        run_script(tools::node().expect("Node.js"), &cluster, script, &[]);
    }
}

#[test]
#[ignore = "slow"]
fn celery_rq_sidekiq_bullmq_and_socket_io_work_unchanged() {
    let cluster = LazyCell::new(|| Cluster::start(&["--nodes", "3", "--masters", "1"]));
    for (interpreter, script) in [
        (tools::python(), "use_celery.py"),
        (tools::python(), "use_rq.py"),
        (tools::ruby(), "use_sidekiq.rb"),
        (tools::node(), "use_bullmq.cjs"),
        (tools::node(), "use_socket_io.cjs"),
    ] {
        if let Some(interpreter) = interpreter {
            run_script(interpreter, &cluster, script, &[]);
        }
    }
}

#[test]
fn redis_cli_and_redis_benchmark_work_unchanged() {
    if tools::redis("redis-cli").is_none() {
        return;
    }
    let cluster = Cluster::start_with_resp(3);
    let program = |name: &str, node: u64, args: &str, stdin: &str| {
        let mut command = tools::redis(name).expect("Redis's programs");
        command.env_remove("REDISCLI_AUTH");
        command.args(["-h", "127.0.0.1", "-p", &port(&cluster, node)]);
        let finished = run(command.args(args.split(' ')), stdin.as_bytes()).ended(0);
        assert_eq!(finished.stderr, "", "{command:?}");
        finished.text()
    };
    let cli = |args: &str| program("redis-cli", 1, args, "");

    assert_eq!(program("redis-cli", 2, "-x set k", "a\r\nb"), "OK\n");
    assert_eq!(cli("--no-raw get k"), "\"a\\r\\nb\"\n");
    assert_eq!(cli("--no-raw -n 1 get k"), "(nil)\n");
    assert_eq!(cli("-3 --json mget k absent"), "[\"a\\r\\nb\",null]\n");
    assert!(cli("-3 --no-raw hello").contains("# \"proto\" => (integer) 3\n"));
    assert_eq!(
        program("redis-cli", 3, "--no-raw", "multi\nincr n\nincr k\nexec\n"),
        "OK\nQUEUED\nQUEUED\n1) (integer) 1\n\
         2) (error) ERR value is not an integer or out of range\n"
    );

    let keys: Vec<String> = (1000..3000).map(|i| format!("piped:{i}")).collect();
    let sets: String = keys.iter().map(|key| format!("SET {key} v\r\n")).collect();
    let piped = program("redis-cli", 2, "--pipe", &sets);
    assert!(piped.ends_with("errors: 0, replies: 2000\n"), "{piped}");
    let scanned = cli("--scan --pattern piped:*");
    let mut scanned: Vec<&str> = scanned.lines().collect();
    scanned.sort_unstable();
    assert_eq!(scanned, keys);

    // The benchmark exits at the first error reply, and warns on stderr.
    for flags in ["-n 1000", "-n 1600 -P 16 -c 10"] {
        let args = format!("-t set,get,incr,mset --csv {flags}");
        let report = program("redis-benchmark", 2, &args, "");
        let tests: Vec<_> = report
            .lines()
            .flat_map(|line| line.split('"').nth(1))
            .collect();
        assert_eq!(tests, ["test", "SET", "GET", "INCR", "MSET (10 keys)"]);
        assert_eq!(report.lines().count(), tests.len(), "{report}");
    }
    // Pipelines that are in flight at the end may add to the count.
    let count = cli("get counter:__rand_int__");
    let count: u64 = count.trim().parse().expect("a number");
    assert!((2600..=2600 + 50 + 160).contains(&count), "{count}");
    assert_eq!(cli("strlen key:__rand_int__"), "3\n");
}
