//! The socket between `unibusctl` and a watchdog. It carries the program's streams, and then one line of JSON for each
//! message. The kernel closes it when `unibusctl` ends, whatever the cause.

use std::collections::BTreeMap;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream as BlockingStream;
use std::time::Duration;

use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::UnixStream;

/// Size in bytes of the socket control message that passes the four file descriptors of [`Streams`].
const CONTROL_MESSAGE_BYTES: usize = rustix::cmsg_space!(ScmRights(4));

/// A command that `unibusctl` sends to the watchdog of a user's program.
#[derive(Serialize, Deserialize)]
pub enum WatchdogCommand {
    /// Starts the program `name` with `arguments`, and with `variables` added to its environment only. The command line
    /// is sent here, not as the watchdog's arguments, so that `pgrep -f` does not match the watchdog too.
    Start { name: String, arguments: Vec<String>, variables: BTreeMap<String, Vec<u8>> },
    /// Closes the program's standard input, because all input has been written.
    EndInput,
    /// Sends a signal to the program, or after its end to the processes that it has left behind.
    Signal { number: i32 },
    /// Sends SIGTERM to the program and to the processes that it has started, and kills those that are left after
    /// `grace`. Repeating this message can only shorten that time.
    Stop { grace: Duration },
    /// Kills the program and the processes that it has started after `time`, unless a later `KillAfter` replaces the
    /// deadline.
    KillAfter { time: Duration },
}

/// An event that the watchdog reports to `unibusctl`.
#[derive(Serialize, Deserialize)]
pub enum WatchdogEvent {
    /// The program has started, with this process id.
    Started { pid: i32 },
    /// The system refuses to execute the program.
    NotStarted { reason: String },
    /// The program has ended. `status` is the raw status from `wait`.
    Ended { status: i32 },
    /// The time of [`WatchdogCommand::KillAfter`] is over, and the program was killed.
    Overdue,
    /// The grace period of [`WatchdogCommand::Stop`] is over, and the remaining processes were killed.
    Killed,
}

/// The standard streams of a program.
pub struct Streams {
    /// The read end of the pipe that is the program's standard input.
    pub stdin: OwnedFd,
    /// The write end of the pipe that is the program's standard input. The watchdog keeps it open until
    /// [`WatchdogCommand::EndInput`], so that the program does not see a normal end of input if `unibusctl` dies.
    pub stdin_writer: OwnedFd,
    /// The descriptor to which the program writes its standard output.
    pub stdout: OwnedFd,
    /// The descriptor to which the program writes its standard error.
    pub stderr: OwnedFd,
}

/// One end of the Unix socket between `unibusctl` and a watchdog.
pub struct Channel(Lines<BufReader<UnixStream>>);

impl Channel {
    /// Creates a socket and sends `streams`. Returns this end, and the end for the watchdog's standard input.
    pub fn open(streams: &Streams) -> io::Result<(Self, OwnedFd)> {
        let (near, far) = BlockingStream::pair()?;
        let Streams { stdin, stdin_writer, stdout, stderr } = streams;
        let descriptors = [stdin, stdin_writer, stdout, stderr].map(AsFd::as_fd);
        let mut space = [MaybeUninit::uninit(); CONTROL_MESSAGE_BYTES];
        let mut control = SendAncillaryBuffer::new(&mut space);
        assert!(control.push(SendAncillaryMessage::ScmRights(&descriptors)), "the buffer fits the descriptors");
        sendmsg(&near, &[IoSlice::new(&[0])], &mut control, SendFlags::empty())?;
        Ok((Self::of(near)?, far.into()))
    }

    /// Opens the watchdog's end of the socket, which is its standard input, and receives the program's standard streams
    /// over it.
    pub fn accept() -> io::Result<(Self, Streams)> {
        let socket = BlockingStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut space = [MaybeUninit::uninit(); CONTROL_MESSAGE_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(&socket, &mut [IoSliceMut::new(&mut [0])], &mut control, RecvFlags::empty())?;
        let descriptors: Vec<OwnedFd> = match control.drain().next() {
            Some(RecvAncillaryMessage::ScmRights(descriptors)) => descriptors.collect(),
            _ => Vec::new(),
        };

        // The program gets each stream once, under its standard number.
        descriptors.iter().try_for_each(|descriptor| fcntl_setfd(descriptor, FdFlags::CLOEXEC))?;
        let [stdin, stdin_writer, stdout, stderr] =
            descriptors.try_into().map_err(|_| io::Error::other("the program's streams are missing"))?;
        Ok((Self::of(socket)?, Streams { stdin, stdin_writer, stdout, stderr }))
    }

    fn of(socket: BlockingStream) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        Ok(Self(BufReader::new(UnixStream::from_std(socket)?).lines()))
    }

    /// Sends a message as one line of JSON.
    pub async fn send(&mut self, message: &impl Serialize) -> io::Result<()> {
        let mut line = serde_json::to_vec(message)?;
        line.push(b'\n');
        self.0.get_mut().write_all(&line).await
    }

    /// Sends a short message to the watchdog without waiting, so that the caller can be cancel safe. The socket accepts
    /// the whole message, unless the watchdog has ended or has long stopped reading.
    pub fn send_nowait(&mut self, order: &WatchdogCommand) {
        let line = serde_json::to_string(order).expect("an order is plain data") + "\n";
        rustix::io::write(self.0.get_mut().get_ref(), line.as_bytes()).ok();
    }

    /// Returns the next message, or `None` once the other end is closed. Cancel safe.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Option<T> {
        serde_json::from_str(&self.0.next_line().await.ok()??).ok()
    }
}
