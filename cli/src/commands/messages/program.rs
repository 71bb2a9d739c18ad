//! Programs of the user that process messages.

use std::process::{ExitStatus, Output, Stdio};

use bytes::Bytes;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use unibus_client::{Error, FileReader, Received};

/// The standard input of a program.
pub enum Input {
    /// The body of a message.
    Body(Bytes),
    /// The file that a message names.
    File(FileReader),
}

impl Input {
    async fn next(&mut self) -> Result<Option<Bytes>, Error> {
        match self {
            Self::Body(body) => Ok(Some(std::mem::take(body)).filter(|body| !body.is_empty())),
            Self::File(file) => file.next().await,
        }
    }
}

/// The command for a message, which is described in the environment. The program is killed when its future is
/// dropped.
pub fn command(program: &str, arguments: &[String], message: &Received) -> Command {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("UNIBUS_SUBJECT", &*message.subject)
        .env("UNIBUS_USER", &*message.user)
        .stdin(Stdio::piped())
        .kill_on_drop(true);
    command
}

/// Feeds a program and waits until it ends; returns its output, as far as that is piped. If the input breaks off, the
/// program is killed before it could mistake a part for the whole. An error is the reason why there is no result.
pub async fn run(mut child: Child, mut from: Input) -> Result<Output, String> {
    let mut input = child.stdin.take().expect("it is piped");
    let mut ending = Box::pin(child.wait_with_output());
    let feed = async {
        while let Some(piece) = from.next().await? {
            // A program that does not need its input closes it.
            if input.write_all(&piece).await.is_err() {
                break;
            }
        }
        Ok::<_, Error>(())
    };
    let fed = tokio::select! {
        fed = feed => fed,
        ended = &mut ending => return ended.map_err(|error| error.to_string()),
    };
    if let Err(error) = fed {
        drop(ending);
        drop(input);
        return Err(format!("its input broke off: {}", error.message));
    }
    drop(input);
    ending.await.map_err(|error| error.to_string())
}

/// An exit status in words: `exit 3`, `signal 9`.
pub fn words(status: ExitStatus) -> String {
    use std::os::unix::process::ExitStatusExt;
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exit {code}"),
        (None, Some(signal)) => format!("signal {signal}"),
        (None, None) => status.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use unibus_proto::id::RoomId;

    use super::*;

    fn message() -> Received {
        Received {
            room_id: RoomId([1; 16]),
            subject: "jobs.in".into(),
            sequence: Default::default(),
            ephemeral: false,
            time_ms: 5,
            user: "alice".into(),
            device: Default::default(),
            producer: Default::default(),
            number: 1,
            headers: vec![],
            body: Bytes::new(),
        }
    }

    async fn ran(script: &str, body: &'static [u8]) -> (String, Vec<u8>) {
        let mut command = command("sh", &["-c".into(), script.into()], &message());
        let child = command.stdout(Stdio::piped()).spawn().unwrap();
        let output = run(child, Input::Body(body.into())).await.unwrap();
        (words(output.status), output.stdout)
    }

    #[tokio::test]
    async fn a_program_gets_the_body_to_its_end_and_need_not_read_it() {
        assert_eq!(ran("cat; echo $UNIBUS_SUBJECT", b"body ").await, ("exit 0".into(), b"body jobs.in\n".into()));
        assert_eq!(ran("wc -c", b"").await, ("exit 0".into(), b"0\n".into()));
        assert_eq!(ran("exit 3", &[7; 1 << 20]).await.0, "exit 3");
        assert_eq!(ran("kill -9 $$", b"").await.0, "signal 9");
    }
}
