//! An address that stands for a store, like a load balancer or a DNS name.

use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;

use parking_lot::Mutex;

/// A TCP proxy whose target can be changed. Its threads end with the test process.
pub(in crate::etcd::clients) struct Switch {
    pub(in crate::etcd::clients) addr: SocketAddr,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    target: Option<SocketAddr>,
    sockets: Vec<TcpStream>,
}

fn forward(from: &TcpStream, to: &TcpStream) {
    let [mut from, mut to] = [from, to].map(|socket| socket.try_clone().expect("a socket"));
    std::thread::spawn(move || {
        let _ = to.set_nodelay(true);
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    });
}

impl Switch {
    pub(in crate::etcd::clients) fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind(catena_testkit::ports::free()).expect("a port");
        let switch = Self {
            addr: listener.local_addr().expect("an address"),
            state: Arc::default(),
        };
        switch.turn(Some(target));
        let state = Arc::clone(&switch.state);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                let mut state = state.lock();
                if let Some(Ok(server)) = state.target.map(TcpStream::connect) {
                    forward(&client, &server);
                    forward(&server, &client);
                    state.sockets.extend([client, server]);
                }
            }
        });
        switch
    }

    /// Closes all connections, and sends new ones to `target`, or closes those too.
    pub(in crate::etcd::clients) fn turn(&self, target: Option<SocketAddr>) {
        let mut state = self.state.lock();
        state.target = target;
        for socket in state.sockets.drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}
