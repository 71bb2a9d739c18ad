//! Decodes a stream as text, and splits it into lines that end with LF, in constant memory.

use std::fs::File;
use std::io::{self, Seek};
use std::os::unix::fs::FileExt;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncRead, ReadBuf};
use unibus_host::input::text::Decoder;

/// Maximum number of bytes that are read to measure a line that is too long, so that an error can state its size.
const OVERLONG_LINE_COUNTED_BYTES_MAX: u64 = 1 << 30;
/// Number of bytes that are read at a time when a file is scanned for overlong lines.
const SCAN_CHUNK_BYTES: usize = 1 << 20;
/// Maximum number of bytes of a stream that are decoded at a time. Each read of standard input costs a switch of threads.
const DECODE_CHUNK_BYTES: usize = 256 << 10;

/// A reader that yields its inner stream as UTF-8, as [`Decoder`] decodes it. It fails if the stream is not text, and
/// must not be read after that.
pub struct Utf8Reader<R> {
    inner: R,
    decoder: Decoder,
    undecoded: Vec<u8>,
    /// Decoded text. Its bytes from index `taken` on have not been read yet.
    ready: String,
    taken: usize,
    is_ended: bool,
}

impl<R> Utf8Reader<R> {
    /// Wraps the stream `inner`.
    pub fn new(inner: R) -> Self {
        let undecoded = vec![0; DECODE_CHUNK_BYTES];
        Self { inner, decoder: Decoder::default(), undecoded, ready: String::new(), taken: 0, is_ended: false }
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Utf8Reader<R> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        loop {
            let rest = &this.ready.as_bytes()[this.taken..];
            if !rest.is_empty() || this.is_ended {
                let length = rest.len().min(buffer.remaining());
                buffer.put_slice(&rest[..length]);
                this.taken += length;
                return Poll::Ready(Ok(()));
            }

            let mut piece = ReadBuf::new(&mut this.undecoded);
            ready!(Pin::new(&mut this.inner).poll_read(cx, &mut piece))?;
            this.is_ended = piece.filled().is_empty();
            this.taken = 0;
            this.ready.clear();
            this.decoder.decode(piece.filled(), this.is_ended, &mut this.ready)?;
        }
    }
}

/// An error while reading the next line.
#[derive(Debug)]
pub enum LineError {
    /// A line does not fit into a message.
    TooLong {
        /// The line's number, counting from 1.
        line: u64,
        /// The line's size in bytes, including its terminator. For a huge line this is only a lower bound.
        bytes: u64,
    },
    /// The stream failed.
    Io(io::Error),
}

/// Reads a stream line by line, with a limit on the length of a line.
pub struct Lines<R> {
    reader: R,
    limit: usize,
    number: u64,
    /// The part of the current line that has been read so far.
    partial_line: Vec<u8>,
    /// Whether the current line exceeds the limit, so that its rest must be skipped.
    is_too_long: bool,
    /// Size of the part of an overlong line that has been read, until a caller has received the error for that line.
    unreported_bytes: Option<u64>,
}

impl<R: AsyncBufRead + Unpin> Lines<R> {
    /// Creates a reader of lines of at most `limit` bytes, including the terminator.
    pub fn new(reader: R, limit: usize) -> Self {
        Self { reader, limit, number: 0, partial_line: Vec::new(), is_too_long: false, unreported_bytes: None }
    }

    /// The number of the line that was read last, from 1.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the next line with its terminator, if it has one, or `None` at the end of the stream. CRLF becomes LF.
    /// After an error for an overlong line, the next call returns the line after it. Cancel safe.
    pub async fn next(&mut self) -> Result<Option<Vec<u8>>, LineError> {
        loop {
            // An overlong line is read to its end first, so that the error can state its size.
            let is_measured = |bytes: &mut u64| !self.is_too_long || *bytes >= OVERLONG_LINE_COUNTED_BYTES_MAX;
            if let Some(bytes) = self.unreported_bytes.take_if(is_measured) {
                return Err(LineError::TooLong { line: self.number, bytes });
            }
            if self.is_too_long {
                let skipped = self.skip_buffered().await.map_err(LineError::Io)?;
                self.unreported_bytes = self.unreported_bytes.map(|bytes| bytes + skipped);
                continue;
            }

            let chunk = self.reader.fill_buf().await.map_err(LineError::Io)?;
            if chunk.is_empty() {
                let last = std::mem::take(&mut self.partial_line);
                self.number += u64::from(!last.is_empty());
                return Ok((!last.is_empty()).then_some(last));
            }
            let end = chunk.iter().position(|&byte| byte == b'\n').map(|at| at + 1);
            let taken = end.unwrap_or(chunk.len());
            if self.partial_line.len() + taken > self.limit {
                self.number += 1;
                self.is_too_long = true;
                self.unreported_bytes = Some(std::mem::take(&mut self.partial_line).len() as u64);
                continue;
            }
            self.partial_line.extend_from_slice(&chunk[..taken]);
            self.reader.consume(taken);
            if end.is_some() {
                self.number += 1;
                let mut line = std::mem::take(&mut self.partial_line);
                if line.ends_with(b"\r\n") {
                    line.remove(line.len() - 2);
                }
                return Ok(Some(line));
            }
        }
    }

    /// Skips the buffered part of an overlong line, and returns the number of bytes skipped.
    async fn skip_buffered(&mut self) -> io::Result<u64> {
        let chunk = self.reader.fill_buf().await?;
        let end = chunk.iter().position(|&byte| byte == b'\n').map(|at| at + 1);
        let taken = end.unwrap_or(chunk.len());
        self.is_too_long = end.is_none() && taken > 0;
        self.reader.consume(taken);
        Ok(taken as u64)
    }
}

/// Finds the first line of `file` that is longer than `limit` bytes, and returns its line number and size. Line numbers
/// count from the file's current read position, which stays unchanged. Lines before number `from` are ignored.
/// Fails if the file is not text.
pub fn find_overlong_line(mut file: &File, limit: usize, from: u64) -> io::Result<Option<(u64, u64)>> {
    let (mut at, mut line, mut size) = (file.stream_position()?, 1, 0);
    let (mut chunk, mut decoder, mut decoded) = (vec![0; SCAN_CHUNK_BYTES], Decoder::default(), String::new());
    loop {
        let read = file.read_at(&mut chunk, at)?;
        decoded.clear();
        decoder.decode(&chunk[..read], read == 0, &mut decoded)?;
        let mut rest = decoded.as_str();
        while let Some(end) = rest.find('\n') {
            size += end as u64 + 1;
            if size > limit as u64 && line >= from {
                return Ok(Some((line, size)));
            }
            (rest, line, size) = (&rest[end + 1..], line + 1, 0);
        }
        size += rest.len() as u64;
        at += read as u64;
        if read == 0 {
            return Ok((size > limit as u64 && line >= from).then_some((line, size)));
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::BufReader;

    use super::*;

    async fn split(input: &[u8], buffer: usize, limit: usize) -> (Vec<Vec<u8>>, Option<LineError>) {
        let mut lines = Lines::new(BufReader::with_capacity(buffer, input), limit);
        let mut all = Vec::new();
        loop {
            match lines.next().await {
                Ok(Some(line)) => all.push(line),
                Ok(None) => return (all, None),
                Err(error) => return (all, Some(error)),
            }
        }
    }

    #[tokio::test]
    async fn a_line_that_was_not_waited_for_is_not_lost() {
        use futures::FutureExt;
        use tokio::io::AsyncWriteExt;
        let (mut writer, reader) = tokio::io::duplex(64);
        let mut lines = Lines::new(BufReader::new(reader), 16);
        writer.write_all(b"half").await.unwrap();
        assert!(lines.next().now_or_never().is_none());
        writer.write_all(b" and half\n").await.unwrap();
        assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"half and half\n"[..]));
    }

    #[tokio::test]
    async fn an_overlong_line_that_was_not_waited_for_is_still_reported() {
        use futures::FutureExt;
        use tokio::io::AsyncWriteExt;
        let (mut writer, reader) = tokio::io::duplex(64);
        let mut lines = Lines::new(BufReader::new(reader), 8);
        writer.write_all(b"0123456789").await.unwrap();
        assert!(lines.next().now_or_never().is_none());

        writer.write_all(b"abc\nafter\n").await.unwrap();

        assert!(matches!(lines.next().await, Err(LineError::TooLong { line: 1, bytes: 14 })));
        assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"after\n"[..]));
    }

    #[tokio::test]
    async fn bodies_joined_are_the_input_whatever_the_buffer() {
        for input in [&b"a\nbb\n\n\rlast"[..], b"one\n", b"", b"\n", b"no end", b"\xff\x00\n\xfe"] {
            for buffer in [1, 2, 3, 64] {
                let (lines, error) = split(input, buffer, 16).await;
                assert!(error.is_none());
                assert_eq!(lines.concat(), input);
                assert_eq!(lines.len(), input.split_inclusive(|&byte| byte == b'\n').count());
            }
        }
    }

    #[tokio::test]
    async fn too_long_line_is_named_after_those_before_it() {
        let (lines, error) = split(b"ok\n0123456789\nafter\n", 4, 8).await;
        assert_eq!(lines, [b"ok\n"]);
        assert!(matches!(error, Some(LineError::TooLong { line: 2, bytes: 11 })), "{error:?}");
        let (lines, error) = split(b"1234567\n12345678\n", 4, 8).await;
        assert_eq!(lines.len(), 1, "the terminator counts");
        assert!(matches!(error, Some(LineError::TooLong { line: 2, bytes: 9 })), "{error:?}");
    }

    #[tokio::test]
    async fn the_line_after_one_that_is_too_long_is_whole() {
        for buffer in [1, 3, 64] {
            let mut lines = Lines::new(BufReader::with_capacity(buffer, &b"ok\n0123456789\nafter\n0123456789"[..]), 8);
            assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"ok\n"[..]));
            assert!(matches!(lines.next().await, Err(LineError::TooLong { line: 2, bytes: 11 })));
            assert_eq!(lines.next().await.unwrap().as_deref(), Some(&b"after\n"[..]));
            assert_eq!(lines.number(), 3);
            assert!(matches!(lines.next().await, Err(LineError::TooLong { line: 4, bytes: 10 })));
            assert!(lines.next().await.unwrap().is_none());
        }
    }

    #[tokio::test]
    async fn lines_are_the_same_in_each_encoding_and_with_each_line_ending() {
        let utf16 = |text: &str| -> Vec<u8> {
            [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
        };
        let text = "größer 😀\r\nĊ\nlast";
        let expected = "größer 😀\nĊ\nlast".as_bytes();
        for input in [utf16(text), format!("\u{feff}{text}").into(), text.into()] {
            for buffer in [1, 3, 64] {
                let decoded = BufReader::with_capacity(buffer, Utf8Reader::new(&input[..]));
                let (mut lines, mut all) = (Lines::new(decoded, 64), Vec::new());
                while let Some(line) = lines.next().await.unwrap() {
                    all.push(line);
                }
                assert_eq!(all.concat(), expected);
                assert_eq!(all.len(), expected.split_inclusive(|&byte| byte == b'\n').count());
            }
            let mut file = tempfile::tempfile().unwrap();
            io::Write::write_all(&mut file, &input).unwrap();
            file.rewind().unwrap();
            assert_eq!(find_overlong_line(&file, 64, 1).unwrap(), None);
            assert!(find_overlong_line(&file, 2, 1).unwrap().is_some());
        }
        let broken = [&utf16("a")[..], b"x"].concat();
        let mut lines = Lines::new(BufReader::new(Utf8Reader::new(&broken[..])), 64);
        assert!(matches!(lines.next().await, Err(LineError::Io(_))));
    }

    #[test]
    fn a_file_is_searched_from_where_it_stands_and_stays_there() {
        use std::io::{Read, SeekFrom, Write};
        let mut file = tempfile::tempfile().unwrap();
        let long = "y".repeat(2 * SCAN_CHUNK_BYTES);
        write!(file, "12345678\nok\n{long}\nlast").unwrap();
        let mut find_after = |start, limit, from| {
            file.seek(SeekFrom::Start(start)).unwrap();
            let found = find_overlong_line(&file, limit, from).unwrap();
            assert_eq!(file.stream_position().unwrap(), start);
            found
        };
        assert_eq!(find_after(0, 8, 2), Some((3, long.len() as u64 + 1)), "the first line is not asked for");
        assert_eq!(find_after(0, 8, 4), None);
        let mut find = |start, limit| find_after(start, limit, 1);
        assert_eq!(find(0, 8), Some((1, 9)));
        assert_eq!(find(0, 9), Some((3, long.len() as u64 + 1)));
        assert_eq!(find(9, 8), Some((2, long.len() as u64 + 1)), "the first lines were read before");
        assert_eq!(find(0, long.len() + 1), None);
        assert_eq!(find(13 + long.len() as u64, 3), Some((1, 4)), "a last line without a terminator");
        let mut rest = String::new();
        file.read_to_string(&mut rest).unwrap();
        assert_eq!(rest, "last");
    }
}
