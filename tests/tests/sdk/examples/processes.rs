//! Example processes, with the requests that each has not answered yet.

use std::collections::{BTreeMap, VecDeque};
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use tests::{HANG, examples_binary};

const POLL: Duration = Duration::from_millis(20);

/// They run in one directory, and connect to the node or cluster in its subdirectory `data`.
pub(super) struct Processes {
    directory: PathBuf,
    running: Vec<Process>,
    lines: (Sender<Line>, Receiver<Line>),
    finished: VecDeque<Call>,
}

/// A process's index, and a line of its stdout.
type Line = (usize, String);

struct Process {
    arguments: String,
    child: Child,
    reader: Option<JoinHandle<()>>,
    sent_count: u64,
    /// By line number.
    pending: BTreeMap<u64, Call>,
}

#[derive(Debug)]
pub(super) struct Call {
    pub(super) request: String,
    pub(super) sent: Instant,
    pub(super) response: String,
}

impl Call {
    /// Whether the request timed out or its outcome is unknown.
    pub(super) fn needs_retry(&self) -> bool {
        self.response.starts_with("retry:") || self.response.starts_with("unknown:")
    }
}

impl Processes {
    pub(super) fn start(directory: &Path, arguments: &[impl AsRef<str>]) -> Self {
        let mut processes = Self {
            directory: directory.to_owned(),
            running: Vec::new(),
            lines: mpsc::channel(),
            finished: VecDeque::new(),
        };
        for (index, arguments) in arguments.iter().enumerate() {
            processes.running.push(processes.spawn(index, arguments.as_ref()));
        }
        processes
    }

    /// Sends the only request in flight, and waits for its response.
    pub(super) fn call(&mut self, index: usize, request: &str) -> String {
        assert!(self.is_idle());
        self.send(index, request.to_owned());
        self.wait().response
    }

    pub(super) fn send(&mut self, index: usize, request: String) {
        let (process, sent) = (&mut self.running[index], Instant::now());
        let stdin = process.child.stdin.as_mut().unwrap();
        stdin.write_all(format!("{request}\n").as_bytes()).unwrap();
        process.sent_count += 1;
        let call = Call { request, sent, response: "unknown: killed".into() };
        process.pending.insert(process.sent_count, call);
    }

    pub(super) fn wait(&mut self) -> Call {
        assert!(!self.is_idle());
        std::iter::repeat_with(|| self.poll()).flatten().next().unwrap()
    }

    /// Waits briefly for a call to finish. Fails if a process has exited or hangs.
    pub(super) fn poll(&mut self) -> Option<Call> {
        if self.finished.is_empty() {
            match self.lines.1.recv_timeout(POLL) {
                Ok(line) => self.finish(line),
                Err(_) => self.running.iter_mut().for_each(Process::check),
            }
        }
        self.finished.pop_front()
    }

    pub(super) fn pending_count(&self, index: usize) -> usize {
        self.running[index].pending.len()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.finished.is_empty() && self.running.iter().all(|process| process.pending.is_empty())
    }

    /// Sends SIGKILL and starts the process again. Its unanswered calls finish as unknown.
    pub(super) fn restart(&mut self, index: usize) {
        self.running[index].check();
        self.running[index].kill();
        while let Ok(line) = self.lines.1.try_recv() {
            self.finish(line);
        }
        self.finished.extend(std::mem::take(&mut self.running[index].pending).into_values());
        self.running[index] = self.spawn(index, &self.running[index].arguments);
    }

    fn finish(&mut self, (index, line): Line) {
        let (number, response) = line.trim_end().split_once(": ").unwrap();
        let call = self.running[index].pending.remove(&number.parse().unwrap()).unwrap();
        self.finished.push_back(Call { response: response.to_owned(), ..call });
    }

    fn spawn(&self, index: usize, arguments: &str) -> Process {
        let mut child = Command::new(examples_binary())
            .args(arguments.split(' '))
            .current_dir(&self.directory)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let (mut stdout, lines) =
            (BufReader::new(child.stdout.take().unwrap()), self.lines.0.clone());
        let reader = Some(thread::spawn(move || {
            let mut line = String::new();
            // A kill can cut the last line short.
            while stdout.read_line(&mut line).is_ok() && line.ends_with('\n') {
                lines.send((index, std::mem::take(&mut line))).unwrap();
            }
        }));
        Process {
            arguments: arguments.into(),
            child,
            reader,
            sent_count: 0,
            pending: BTreeMap::new(),
        }
    }
}

impl Process {
    fn check(&mut self) {
        assert_eq!(self.child.try_wait().unwrap(), None, "`{}` has exited", self.arguments);
        if let Some(Call { request, sent, .. }) = self.pending.values().next() {
            assert!(sent.elapsed() < 2 * HANG, "`{}` hangs on {request:.100}", self.arguments);
        }
    }

    fn kill(&mut self) {
        if let Some(reader) = self.reader.take() {
            self.child.kill().unwrap();
            self.child.wait().unwrap();
            reader.join().unwrap();
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
