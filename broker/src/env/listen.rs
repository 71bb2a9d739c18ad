//! Opens listening sockets. `[::]` means all IPv4 and IPv6 addresses of the host, or all IPv4 addresses if the host has
//! no IPv6.
#![allow(clippy::disallowed_methods)] // Production only.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::time::Duration;

use rustix::io::Errno;
use socket2::{Domain, Socket, Type};
use unibus_host::open_files;

use super::limits::Limit;

/// Name of the local socket in the data directory.
pub const SOCKET_NAME: &str = "admin.sock";
/// Maximum length in bytes of the local socket's path (`sun_path` in unix(7), without the terminating zero).
pub const SOCKET_PATH_MAX: usize = crate::os::SUN_PATH_BYTES - 1;
/// Maximum number of connections that wait to be accepted. The kernel lowers it to its own limit.
const LISTEN_BACKLOG: i32 = 1_024;
/// Pause after a failed `accept`, which would otherwise fail again at once.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Returns advice for the operator about an error from binding a listening address.
pub fn remedy(error: &io::Error) -> &'static str {
    match error.kind() {
        io::ErrorKind::AddrNotAvailable => {
            "no interface of this host has that address: behind NAT, listen on 0.0.0.0 with the same port (for a \
             node, set [listen] in node.toml); otherwise check that the address is meant for this host"
        }
        io::ErrorKind::PermissionDenied => "choose a port above 1023, or allow this user to bind privileged ports",
        _ => "stop the process that listens on that port (is this node already running?), or choose another port",
    }
}

/// Opens a UDP socket.
///
/// # Errors
/// When the address is in use, or does not belong to this host.
pub fn udp(address: SocketAddr) -> io::Result<UdpSocket> {
    bind_with_ipv4_fallback(address, Type::DGRAM).map(Into::into)
}

/// Opens a non-blocking TCP listener.
///
/// # Errors
/// When the address is in use, or does not belong to this host.
pub fn tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = bind_with_ipv4_fallback(address, Type::STREAM)?;
    socket.listen(LISTEN_BACKLOG)?;
    socket.set_nonblocking(true)?;
    Ok(socket.into())
}

/// Reports that `port`, such as "the admin port", could not accept a connection, and waits before the next attempt.
pub(crate) async fn pause_after_failed_accept(port: &str, error: io::Error) {
    if [Errno::MFILE, Errno::NFILE].iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error())) {
        Limit::OpenFiles.record_refusal(format_args!(
            "accept a connection to {port}: {error}; this process may open {} files: raise its hard limit \
             (LimitNOFILE) or that of the host (fs.file-max)",
            open_files::limit()
        ));
    } else {
        tracing::warn!(%error, "accept a connection to {port}");
    }
    tokio::time::sleep(ACCEPT_PAUSE).await;
}

fn bind_with_ipv4_fallback(address: SocketAddr, kind: Type) -> io::Result<Socket> {
    let is_any = address.is_ipv6() && address.ip().is_unspecified();
    match bind_socket(address, kind, is_any) {
        Err(error) if is_any && is_ipv6_unavailable(&error) => {
            bind_socket((Ipv4Addr::UNSPECIFIED, address.port()).into(), kind, false)
        }
        opened => opened,
    }
}

fn is_ipv6_unavailable(error: &io::Error) -> bool {
    [Errno::AFNOSUPPORT, Errno::ADDRNOTAVAIL].iter().any(|errno| error.raw_os_error() == Some(errno.raw_os_error()))
}

fn bind_socket(address: SocketAddr, kind: Type, is_any: bool) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if is_any {
        socket.set_only_v6(false)?;
    }
    if kind == Type::STREAM {
        // A restarted node does not wait for the connections of its last run.
        socket.set_reuse_address(true)?;
    }
    socket.bind(&address.into())?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;
    use crate::env::limits::refusal_totals;

    #[tokio::test(start_paused = true)]
    async fn only_a_lack_of_descriptors_counts_as_the_limit_of_open_files() {
        for errno in [Errno::MFILE, Errno::CONNABORTED, Errno::NFILE] {
            pause_after_failed_accept("the client port", errno.into()).await;
        }

        assert!(refusal_totals().contains(&("open-files", 2)), "{:?}", refusal_totals());
    }

    #[test]
    fn all_addresses_are_those_of_both_families() {
        let listener = tcp("[::]:0".parse().unwrap()).unwrap();
        let port = listener.local_addr().unwrap().port();
        TcpStream::connect(("127.0.0.1", port)).expect("over IPv4");
        let socket = udp("[::]:0".parse().unwrap()).unwrap();
        let port = socket.local_addr().unwrap().port();
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"x", ("127.0.0.1", port)).unwrap();
        assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 1);
        if let Ok(other) = UdpSocket::bind("[::1]:0") {
            other.send_to(b"xy", ("::1", port)).unwrap();
            assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 2);
        }
    }
}
