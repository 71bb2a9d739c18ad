//! Pages in both directions, against a real node.

use unibus_client::proto::position::Sequence;
use unibus_client::proto::subject::Subject;
use unibus_client::{ErrorCode, Page, PageStart, Reader, Start};

use super::bus::connect;
use crate::node::Node;

fn texts(page: &Page) -> String {
    assert!(page.messages.iter().all(|opened| opened.refusal.is_none()), "{page:?}");
    let bodies = page.messages.iter().filter(|opened| opened.message.blob().is_none());
    bodies.map(|opened| String::from_utf8_lossy(&opened.message.body[..1])).collect()
}

/// The first letters of the messages in each page of the room `log`, up to its end.
async fn walk(reader: &Reader, mut start: PageStart, count: usize, further: fn(&Page) -> PageStart) -> Vec<String> {
    let mut pages = Vec::new();
    loop {
        let page = reader.page("log", start, count).await.unwrap();
        pages.extend((!page.messages.is_empty()).then(|| texts(&page)));
        if page.at_end {
            return pages;
        }
        assert!(!page.messages.is_empty(), "only the last page may be empty");
        start = further(&page);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_count_only_messages_in_both_directions() {
    let node = Node::start();
    node.ok("room create log && seq 4 | u pub log --lines && u room erase log 2 --yes");
    // The file is larger than a node scans in one call.
    std::fs::write(node.path().join("large"), vec![0; 20 << 20]).unwrap();
    node.ok("blob put log large && seq 5 7 | u pub log --lines");
    let bus = connect(&node).await;
    let reader = bus.reader();

    assert_eq!(walk(&reader, PageStart::Last, 3, Page::earlier).await, ["567", "34", "1"]);
    assert_eq!(walk(&reader, PageStart::From(Start::Earliest), 3, Page::later).await, ["134", "56", "7"]);
    assert_eq!(bus.client().first_of_last("log".parse::<Subject>().unwrap(), 6).await, Ok(Some(Sequence(3))));
}

#[tokio::test(flavor = "multi_thread")]
async fn pages_of_large_messages_end_after_four_mebibytes() {
    let node = Node::start();
    node.ok("room create log --plaintext");
    let bus = connect(&node).await;
    let publisher = bus.publisher("log").await.unwrap();
    for letter in b'a'..=b'g' {
        publisher.send(vec![letter; 1_000_000]).await.unwrap();
    }

    assert_eq!(walk(&bus.reader(), PageStart::Last, 100, Page::earlier).await, ["cdefg", "ab"]);
    assert_eq!(walk(&bus.reader(), PageStart::From(Start::Earliest), 100, Page::later).await, ["abcde", "fg"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_next_page_hides_neither_a_purge_nor_a_new_room() {
    let node = Node::start();
    node.ok("room create log --plaintext && seq 9 | u pub log --lines");
    let reader = connect(&node).await.reader();
    let page = async |start| reader.page("log", start, 3).await.map_err(|error| error.code);
    let oldest = page(PageStart::From(Start::Earliest)).await.unwrap();
    let newest = page(PageStart::Last).await.unwrap();

    node.ok("room purge log --before 6 --yes");
    assert_eq!(page(oldest.later()).await.err(), Some(ErrorCode::OutOfRange));
    assert_eq!(texts(&page(PageStart::FromKept(oldest.next)).await.unwrap()), "678");
    assert_eq!(walk(&reader, newest.earlier(), 3, Page::earlier).await, ["6"]);
    assert_eq!(walk(&reader, PageStart::Before(3.into()), 3, Page::earlier).await, [""; 0]);

    node.ok("room remove log --yes && u room create log --plaintext && seq 9 | u pub log --lines");
    assert_eq!(page(oldest.later()).await.err(), Some(ErrorCode::RoomClosed));
    assert_eq!(page(newest.earlier()).await.err(), Some(ErrorCode::RoomClosed));
}
