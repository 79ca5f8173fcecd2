//! The protocol on scripted and fuzzed input. The tests of `lqx` use real clients.

use super::*;

const NAME: &[u8] = b"secret/0";
const MARK: &[u8] = b"contents";
const SIZE: u64 = 3 << 20;

/// Its last MiB is unreadable.
fn server() -> Server {
    Server::new(vec![Export {
        name: "secret/0".into(),
        size: SIZE,
        source: Box::new(MARK.repeat(1 << 18)),
        allocated: super::Deferred::new(Box::new(|| Ok(vec![0..512, 1024..2048]))),
        dirty_bitmap: Some(DirtyBitmap {
            name: "b".into(),
            extents: vec![512..1024, 4096..SIZE],
        }),
    }])
}

fn words(words: &[u32]) -> Vec<u8> {
    words.iter().flat_map(|word| word.to_be_bytes()).collect()
}

fn string(text: &[u8]) -> Vec<u8> {
    [&words(&[text.len() as u32]), text].concat()
}

fn option(number: u32, data: &[u8]) -> Vec<u8> {
    [b"IHAVEOPT".to_vec(), words(&[number]), string(data)].concat()
}

fn go(name: &[u8]) -> Vec<u8> {
    option(7, &[string(name), vec![0, 0]].concat())
}

/// `command` has the flags in its upper half.
fn request(command: u32, offset: u64, length: u32) -> Vec<u8> {
    words(&[
        0x2560_9513,
        command,
        0,
        9,
        (offset >> 32) as u32,
        offset as u32,
        length,
    ])
}

/// Selects structured replies, both contexts and the export.
fn full_handshake() -> Vec<u8> {
    let queries = [string(b"base:allocation"), string(b"qemu:dirty-bitmap:b")].concat();
    [
        option(8, b""),
        option(10, &[string(NAME), words(&[2]), queries].concat()),
        go(NAME),
    ]
    .concat()
}

async fn before_tls(input: &[u8]) -> (io::Result<u32>, Vec<u8>) {
    let mut stream = tokio::io::join(input, Vec::new());
    (
        negotiation::require_tls(&mut stream).await,
        stream.into_inner().1,
    )
}

async fn after_tls(server: &Server, input: &[u8]) -> Vec<u8> {
    let mut stream = tokio::io::join(input, Vec::new());
    if let Ok(Some(session)) = negotiation::select_export(&mut stream, server, 3).await {
        session.transmit(&mut stream, &server.tasks).await.ok();
    }
    stream.into_inner().1
}

fn contains(data: &[u8], part: &[u8]) -> bool {
    data.windows(part.len()).any(|window| window == part)
}

#[tokio::test]
async fn nothing_is_revealed_without_tls_and_the_name() {
    let (flags, output) = before_tls(&[words(&[3]), go(NAME), option(5, b"")].concat()).await;
    assert_eq!(flags.unwrap(), 3);
    assert!(contains(&output, b"TLS is required"));
    assert!(
        before_tls(&[words(&[3]), option(1, NAME), option(5, b"")].concat())
            .await
            .0
            .is_err()
    );

    let server = server();
    for (input, refusal) in [
        (option(3, b""), "exports are not listed"),
        (go(b""), "unknown export name"),
        (go(b"secret/1"), "unknown export name"),
        (
            option(9, &[string(b"x"), words(&[0])].concat()),
            "unknown export name",
        ),
        (
            option(9, &[string(NAME), words(&[u32::MAX])].concat()),
            "invalid option",
        ),
        (option(1, b"x"), ""),
    ] {
        let output = after_tls(&server, &[input, request(0, 0, 8)].concat()).await;
        assert_eq!(output.get(20..).unwrap_or_default(), refusal.as_bytes());
    }
    let _taken = server
        .sessions
        .acquire_many(SESSIONS_MAX as u32)
        .await
        .unwrap();
    assert!(
        after_tls(&server, &go(NAME))
            .await
            .ends_with(b"too many connections")
    );
}

#[tokio::test]
async fn requests_get_the_specified_replies() {
    let server = server();
    let simple = |error| words(&[0x6744_6698, error, 0, 9]);
    let write = [request(1, 0, 4), b"evil".to_vec()].concat();
    for (input, expected) in [
        (
            [write, request(0, 8, 8)].concat(),
            [simple(1), simple(0), MARK.to_vec()].concat(),
        ),
        (request(4, 0, 512), simple(1)),
        (request(0, SIZE - 1, 2), simple(22)),
        (request(0, u64::MAX, 2), simple(22)),
        (request(7, 0, 512), simple(22)),
        (request(0, 2 << 20, 1), simple(5)),
    ] {
        let output = after_tls(&server, &[option(1, NAME), input].concat()).await;
        assert_eq!(output[10..], expected);
    }
    // An error in the middle of a simple reply ends the connection.
    let input = [
        option(1, NAME),
        request(0, 1 << 20, 2 << 20),
        request(0, 0, 8),
    ]
    .concat();
    assert_eq!(after_tls(&server, &input).await.len(), 10 + 16 + (1 << 20));

    let status = |is_last: u32, payload: &[u32]| {
        [
            words(&[0x668e_33ef, is_last << 16 | 5, 0, 9]),
            string(&words(payload)),
        ]
        .concat()
    };
    for (input, expected) in [
        (
            request(7, 256, 1024),
            [
                status(0, &[1, 256, 0, 512, 3, 256, 0]),
                status(1, &[2, 256, 0, 512, 1, 256, 0]),
            ],
        ),
        (
            request(8 << 16 | 7, 512, 4096),
            [status(0, &[1, 512, 3]), status(1, &[2, 512, 1])],
        ),
    ] {
        let output = after_tls(&server, &[full_handshake(), input].concat()).await;
        assert!(output.ends_with(&expected.concat()), "{output:?}");
    }
    let input = [full_handshake(), request(0, 1 << 20, 2 << 20)].concat();
    assert!(
        after_tls(&server, &input)
            .await
            .ends_with(b"unexpected end of file")
    );
}

#[tokio::test]
async fn fuzzed_input_neither_panics_nor_reads_without_the_name() {
    let server = server();
    let requests = [
        request(0, 8, 64),
        request(7, 0, 9000),
        request(1, 0, 0),
        request(2, 0, 0),
    ];
    let seeds = [
        [full_handshake(), requests.concat()].concat(),
        [
            option(9, &[string(NAME), words(&[0])].concat()),
            option(1, NAME),
            requests.concat(),
        ]
        .concat(),
        [words(&[3]), go(b"guess"), option(3, b""), option(5, b"")].concat(),
    ];
    let mut random = hostd_testing::Random(1);
    let mut random = |limit| random.below(limit);
    let mut reads = 0;
    for _ in 0..3000 {
        let mut input = seeds[random(seeds.len())].clone();
        for _ in 0..=random(3) {
            let at = random(input.len());
            match random(4) {
                0 => input[at] = random(256) as u8,
                1 => input[at] = random(12) as u8,
                2 => input[at..].iter_mut().take(4).for_each(|byte| *byte = 0xff),
                _ => _ = input.remove(at),
            }
        }
        assert!(before_tls(&input).await.1.len() < 4096);
        let output = after_tls(&server, &input).await;
        let has_read = contains(&output[..output.len().min(1024)], MARK);
        assert!(!has_read || contains(&input, NAME), "{input:?}");
        reads += usize::from(has_read);
    }
    assert!(
        reads > 100,
        "only {reads} inputs reached the transmission phase"
    );
}
