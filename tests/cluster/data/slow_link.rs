//! Large values over a link that needs longer for them than one attempt of the SDK lasts.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use catena_testkit::wait_until;

use crate::harness::{Cluster, finish, run};

const VALUE_BYTES: usize = 3 << 20;

/// Relays at most 1.6 MB/s, and counts the bytes.
fn relay(mut from: TcpStream, mut to: TcpStream, count: Arc<AtomicUsize>) {
    std::thread::spawn(move || {
        let mut buffer = [0; 16 << 10];
        while let Ok(bytes @ 1..) = from.read(&mut buffer)
            && to.write_all(&buffer[..bytes]).is_ok()
        {
            count.fetch_add(bytes, Ordering::Relaxed);
            // The rate is the condition under test.
            std::thread::sleep(Duration::from_nanos(bytes as u64 * 625));
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[test]
#[ignore = "slow"]
fn a_large_value_crosses_a_slow_link_once_for_each_read() {
    let mut cluster = Cluster::start(&["--masters", "1", "--nodes", "1"]);
    let value = "x".repeat(VALUE_BYTES);
    finish(&mut cluster.command(&["put", "k", "-"]), value.as_bytes()).ended(0);
    let link = TcpListener::bind("127.0.0.1:0").expect("a port");
    let far = link.local_addr().expect("an address").to_string();
    let (node, received) = (cluster.node(1).addr.clone(), Arc::new(AtomicUsize::new(0)));
    let counted = Arc::clone(&received);
    cluster.stop_node(1);
    std::thread::spawn(move || {
        for client in link.incoming().flatten() {
            if let Ok(server) = TcpStream::connect(&node) {
                let clone = |socket: &TcpStream| socket.try_clone().expect("a descriptor");
                relay(clone(&client), clone(&server), Arc::default());
                relay(server, client, Arc::clone(&counted));
            }
        }
    });
    cluster.restart_changed(1, &[("--advertise", &far)]);
    wait_until("the node serves", || {
        cluster.run(&["put", "z", "1"]).status == 0
    });
    for command in [&["get", "k"][..], &["scan"], &["export", "-"]] {
        received.store(0, Ordering::Relaxed);
        let read = run(&[command, &["--endpoints", &far, "--timeout", "60s"]].concat()).ended(0);
        assert!(read.text().contains(&value), "{command:?}");
        let times = received.load(Ordering::Relaxed) as f64 / VALUE_BYTES as f64;
        assert!((1.0..1.2).contains(&times), "{command:?}: {times}");
    }
}
