use unibus_proto::id::ProducerId;
use unibus_proto::position::Sequence;

use std::time::Duration;

use unibus_client::{Ack, Comparison};

use super::*;
use crate::base::exit::{Exit, Happened};

fn ack(sequence: u64, duplicate: bool) -> Ack {
    Ack { sequence: Sequence(sequence), duplicate, time_ms: 1, voters: 3, sent_to: None, delayed: None }
}

fn tally(acks: impl IntoIterator<Item = Ack>) -> Tally {
    let mut tally = Tally { is_repeated: true, ..Tally::default() };
    acks.into_iter().for_each(|ack| tally.add(&ack, 10));
    tally
}

fn report(tally: Tally, ended: InputEnd) -> Report {
    let producer = ProducerId([0xab; 8]);
    let is_ephemeral = tally.sent.is_some();
    Report {
        tally,
        failure: None,
        ended,
        is_ephemeral,
        producer,
        resume: RUN.parse().ok(),
        took: Duration::from_secs(1),
    }
}

fn input() -> PublishOptions {
    PublishOptions { lines: true, source: InputSource::Pipe, ..PublishOptions::to("ops.dpkg".parse().unwrap()) }
}

const RUN: &str = "abababababababab-19b4c0a1f2e-0";

fn again(line: &str) -> CommandLine {
    CommandLine::of(line.split(' ').map(Into::into))
}

fn failed(tally: Tally, code: ErrorCode) -> Report {
    Report { failure: Some(Failure::of_code(code, "why")), ..report(tally, InputEnd::Refused) }
}

const COMMAND: &str = "unibusctl pub ops.dpkg --lines";

#[test]
fn result_line_names_first_and_last_sequence() {
    assert_eq!(
        tally((1..=4711).map(|n| ack(n, false))).words(),
        "stored: sequence 1..4711, fsynced on a majority of 3"
    );
    assert_eq!(tally([ack(7, false)]).words(), "stored: sequence 7, fsynced on a majority of 3");
    assert_eq!(tally([]).words(), "stored: nothing");
    assert!(tally([Ack { voters: 0, ..ack(7, true) }]).words().ends_with("on a majority of the nodes"));
}

#[test]
fn second_run_says_what_was_known() {
    let again = tally([ack(1, true), ack(2, true), ack(9, false)]);
    assert_eq!(again.words(), "stored: sequence 1..9 (1 stored now, 2 known already), fsynced on a majority of 3");
    let old = tally([ack(0, true)]);
    assert!(old.words().contains("not kept any more") && old.words().contains("1 known already"), "{}", old.words());
}

#[test]
fn lost_answer_of_this_run_is_no_earlier_run() {
    let mut tally = Tally::default();
    tally.add(&ack(1, true), 10);
    assert_eq!(tally.words(), "stored: sequence 1, fsynced on a majority of 3");
}

#[test]
fn skipped_lines_are_counted_by_their_verdict() {
    let mut tally = Tally::default();
    tally.add_verdict(1, Some(Comparison::Same));
    tally.add_verdict(2, Some(Comparison::Different));
    (3..=4).for_each(|line| tally.add_verdict(line, Some(Comparison::Unknown)));
    tally.add_verdict(5, None);
    assert_eq!([tally.different.count, tally.not_compared.count], [1, 2]);
}

fn sent(nodes: u32) -> Ack {
    Ack { sequence: Sequence(0), duplicate: false, time_ms: 1, voters: 0, sent_to: Some(nodes), delayed: None }
}

#[test]
fn what_was_sent_is_not_said_to_be_stored() {
    assert_eq!(tally([sent(1), sent(2), sent(1)]).words(), "sent to 2 nodes, not stored");
    assert_eq!(tally([sent(1)]).words(), "sent to 1 node, not stored");
    assert_eq!(tally([sent(0)]).words(), "nobody is subscribed: sent to no node, not stored");
    let line = InputEnd::TooLong { line: 2, bytes: 2_000_000 };
    let failure = report(tally([sent(1)]), line).verdict(&input(), again(COMMAND)).unwrap_err();
    assert!(failure.message.ends_with("; sent before it: 1 message"), "{}", failure.message);
}

#[test]
fn failure_after_some_were_stored_is_partly_done() {
    let line = || InputEnd::TooLong { line: 3, bytes: 2_000_000 };
    let failure = report(tally([ack(1, false), ack(2, false)]), line()).verdict(&input(), again(COMMAND)).unwrap_err();
    assert!(failure.message.contains("line 3 has 2000000 bytes"), "{}", failure.message);
    assert!(failure.message.contains("at most 1048576"), "{}", failure.message);
    assert_eq!((failure.exit, failure.happened), (Exit::Partly, Happened::Partly));
    assert!(failure.message.ends_with("; stored before it: 2 messages"), "{}", failure.message);
    let failure = report(tally([]), line()).verdict(&input(), again(COMMAND)).unwrap_err();
    assert_eq!((failure.exit, failure.happened), (Exit::Failed, Happened::No));
    assert!(failure.message.ends_with("; nothing was stored"), "{}", failure.message);
}

/// The message and remedy of a failed run.
#[test]
fn advice_names_what_is_in_doubt_and_goes_on_there() {
    let doubt = |lines: std::ops::RangeInclusive<u64>| {
        let mut tally = tally([ack(1, false), ack(2, false)]);
        lines.clone().for_each(|line| tally.failed_lines.failed(line, ErrorCode::NoLeader, Outcome::Unknown));
        tally.failed_lines.failed(*lines.end(), ErrorCode::Invalid, Outcome::None);
        tally
    };
    let lost = failed(doubt(3..=9), ErrorCode::NoLeader).with_resume_advice(
        Failure::of_code(ErrorCode::NoLeader, "no quorum"),
        &input(),
        again("unibusctl pub ops.dpkg --lines"),
    );
    assert_eq!((lost.exit, lost.happened), (Exit::Unknown, Happened::Unknown));
    assert!(lost.message.contains("the lines from 3 to 9 may be stored, or not"), "{}", lost.message);
    assert!(lost.message.ends_with("stored before it: 2 messages"), "{}", lost.message);
    let remedy = lost.remedy.unwrap();
    assert!(remedy.starts_with(&format!("unibusctl pub ops.dpkg --lines --resume {RUN}")), "{remedy}");

    // The nodes may have forgotten a name when the command is run.
    let named = PublishOptions { producer: Some("imp".into()), ..input() };
    let line = "unibusctl pub ops.dpkg --lines --producer imp";
    let lost = failed(doubt(3..=3), ErrorCode::NoLeader);
    let remedy = lost.with_resume_advice(lost.failure.clone().unwrap(), &named, again(line)).remedy.unwrap();
    assert!(remedy.starts_with(&format!("{COMMAND} --resume {RUN}")), "{remedy}");

    // The refused message has used up its number, so another producer continues from there.
    let mut refused = tally([ack(1, false), ack(2, false)]);
    refused.failed_lines.failed(3, ErrorCode::Forbidden, Outcome::None);
    let refused = failed(refused, ErrorCode::Forbidden);
    let judged =
        |input: &PublishOptions, line| refused.with_resume_advice(refused.failure.clone().unwrap(), input, again(line));
    let remedy = judged(&input(), "unibusctl pub ops.dpkg --lines").remedy.unwrap();
    assert!(remedy.starts_with("unibusctl pub ops.dpkg --lines --from-line 3"), "{remedy}");
    let remedy = judged(&named, line).remedy.unwrap();
    assert!(remedy.starts_with("unibusctl pub ops.dpkg --lines --producer imp-3 --from-line 3"), "{remedy}");
    assert_eq!(judged(&input(), line).exit, Exit::Partly);
}

#[test]
fn a_run_with_ids_continues_after_its_last_acknowledged_line() {
    let input = PublishOptions { id: Some("import".into()), ..input() };
    let resume = |acks: &[Ack]| {
        let mut tally = tally(acks.iter().copied());
        (1..).zip(acks).for_each(|(line, ack)| tally.advance(line, ack));
        tally.resume_ids(&input, Some(1), 7, 0)
    };
    let at = |line, since_ms| Some(Resume::Ids { progress: IdProgress { line, since_ms }, history: 0 });

    assert_eq!(resume(&[]), at(1, 7));
    assert_eq!(resume(&[ack(1, true), Ack { time_ms: 9, ..ack(2, false) }]), at(3, 9));
    assert_eq!(resume(&[ack(1, true)]), None, "an earlier run may have stored line 2 at any time");

    let mut tally = tally([ack(1, false)]);
    tally.failed_lines.failed(2, ErrorCode::RateLimited, Outcome::None);
    let report = Report { resume: at(2, 255), ..failed(tally, ErrorCode::RateLimited) };
    let remedy = report.verdict(&input, again(COMMAND)).unwrap_err().remedy.unwrap();
    assert!(remedy.starts_with(&format!("{COMMAND} --resume line2-ff ")), "{remedy}");
    assert_eq!("line2-ff".parse().ok(), at(2, 255));
}

#[test]
fn a_run_with_ids_skips_lines_only_in_the_history_that_has_stored_them() {
    let is_accepted = |point: &str, history| {
        let resume: Resume = point.parse().unwrap();
        assert_eq!(resume.to_string(), point);
        let input = PublishOptions { id: Some("import".into()), resume: Some(resume), ..input() };
        input.check_resumed_history(history, again(COMMAND)).is_ok()
    };

    assert!(is_accepted("line2-ff", 0) && is_accepted("line2-ff-a", 10));
    assert!(!is_accepted("line2-ff", 10) && !is_accepted("line2-ff-a", 11));
    assert!(is_accepted("line1-ff", 10), "it skips no line");
}

#[test]
fn refusal_keeps_its_own_exit_code_when_nothing_was_stored() {
    let mut refused = report(tally([]), InputEnd::Refused);
    refused.failure = Some(Failure::of_code(ErrorCode::NoLeader, "no quorum"));
    assert_eq!(refused.verdict(&input(), again(COMMAND)).unwrap_err().exit, Exit::Unavailable);
    let mut unknown = report(tally([]), InputEnd::Refused);
    unknown.failure = Some(Failure::of_code(ErrorCode::OutcomeUnknown, "answer lost"));
    assert_eq!(unknown.verdict(&input(), again(COMMAND)).unwrap_err().exit, Exit::Unknown);
}

#[test]
fn interrupt_ends_with_130_after_the_summary() {
    let failure = report(tally([ack(1, false)]), InputEnd::Interrupted).verdict(&input(), again(COMMAND)).unwrap_err();
    assert_eq!(failure.exit, Exit::Interrupted);
    assert!(failure.silent);
    assert!(report(tally([ack(1, false)]), InputEnd::Input).verdict(&input(), again(COMMAND)).is_ok());
}

#[test]
fn a_pipe_gets_advice_for_input_that_cannot_be_repeated() {
    let remedy = |code, input: &PublishOptions| {
        let mut tally = tally([ack(1, false)]);
        tally.failed_lines.failed(2, code, Outcome::None);
        failed(tally, code).verdict(input, again(COMMAND)).unwrap_err().remedy.unwrap()
    };
    assert!(remedy(ErrorCode::NoLeader, &input()).contains("start a new run without --resume; a longer --timeout"));
    assert!(remedy(ErrorCode::Forbidden, &input()).contains("omit --from-line"));
    let named = PublishOptions { producer: Some("imp".into()), ..input() };
    assert!(remedy(ErrorCode::NoLeader, &named).contains("new run with another --producer name"));

    let file = PublishOptions { source: InputSource::File("/a".into()), ..input() };
    let repeated = "< '/a'   continues, with the same input from its beginning: nothing is stored twice";
    assert_eq!(remedy(ErrorCode::NoLeader, &file), format!("{COMMAND} --resume {RUN} {repeated}"));
}
