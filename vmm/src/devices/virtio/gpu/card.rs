//! What a driver has told of its pictures, and what of them is shown (virtio 1.3 §5.7.6).

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use serde::{Deserialize, Serialize};
use vm_memory::{Bytes, GuestAddress, GuestMemoryBackend};
use vmm_sys_util::eventfd::{EFD_NONBLOCK, EventFd};
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::devices::common::segments::Segments;
use crate::devices::vnc::picture::{Mode, PIXELS_MAX, POINTER_SIDE, Picture, Pointer, SIDE_MIN};
use crate::dirty::pages::{PAGE, PageSet};
use crate::memory::GuestMemory;

/// Commands.
pub(super) mod command {
    pub const DISPLAY_INFO: u32 = 0x100;
    pub const CREATE: u32 = 0x101;
    pub const UNREF: u32 = 0x102;
    pub const SET_SCANOUT: u32 = 0x103;
    pub const FLUSH: u32 = 0x104;
    pub const TRANSFER: u32 = 0x105;
    pub const ATTACH: u32 = 0x106;
    pub const DETACH: u32 = 0x107;
    pub const UPDATE_CURSOR: u32 = 0x300;
    pub const MOVE_CURSOR: u32 = 0x301;
}

const OK: u32 = 0x1100;
const OK_DISPLAY_INFO: u32 = 0x1101;
/// The answer repeats the fence of its command.
const FENCE: u32 = 1;
/// A picture may be larger than what of it is shown.
const SIDE_MAX: u32 = 8192;
const WANTED_MIN: u16 = 320;
const WANTED_MAX: (u16, u16) = (4096, 2304);
const _: () = assert!(WANTED_MAX.0 as u32 * WANTED_MAX.1 as u32 <= PIXELS_MAX);
/// What is wanted until somebody asks for something else.
const USUAL: (u16, u16) = (1280, 800);
const PIXEL_BYTES: u64 = 4;
const SCREENS: usize = 16;
const RESOURCES_MAX: usize = 4096;
/// Pieces of guest memory, of all resources: two that are as large as can be, in single pages.
const PIECES_MAX: usize = 2 << 16;

/// Why a command was not done, as the driver is told.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub(super) enum Refusal {
    /// Not one of ours.
    Unknown = 0x1200,
    /// There are too many of those.
    Memory = 0x1201,
    /// There is one screen.
    Scanout = 0x1202,
    /// There is no such resource, or there is one already.
    Resource = 0x1203,
    /// It makes no sense.
    Parameter = 0x1205,
}

#[derive(Clone, Copy, Default, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct Header {
    kind: U32,
    flags: U32,
    fence: U64,
    context: U32,
    padding: U32,
}

#[derive(Clone, Copy, Default, FromBytes, IntoBytes, KnownLayout, Immutable)]
#[repr(C)]
struct Rect {
    x: U32,
    y: U32,
    width: U32,
    height: U32,
}

impl Rect {
    /// Left, top, width and height, if all of it is within a picture and it is not empty.
    fn within(self, width: u32, height: u32) -> Option<[u32; 4]> {
        let [x, y, across, down] = [self.x, self.y, self.width, self.height].map(U32::get);
        let fits = |from: u32, length: u32, side: u32| {
            length > 0 && from.checked_add(length).is_some_and(|end| end <= side)
        };
        (fits(x, across, width) && fits(y, down, height)).then_some([x, y, across, down])
    }
}

/// A resource in guest memory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Resource {
    format: u32,
    width: u32,
    height: u32,
    pieces: Vec<Piece>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Piece {
    /// How much of the resource comes before.
    start: u64,
    address: u64,
    length: u32,
}

/// Where blue, green, red and alpha are in the bytes of a pixel.
fn order(format: u32) -> Option<[usize; 4]> {
    Some(match format {
        1 | 2 => [0, 1, 2, 3],
        3 | 4 => [3, 2, 1, 0],
        67 | 134 => [2, 1, 0, 3],
        68 | 121 => [1, 2, 3, 0],
        _ => return None,
    })
}

impl Resource {
    fn makes_sense(&self) -> bool {
        let sides = [self.width, self.height];
        let mut end = 0u64;
        let follows = |piece: &Piece| {
            let is_next = piece.start == end && piece.length > 0;
            end = end.saturating_add(piece.length.into());
            is_next
        };
        order(self.format).is_some()
            && sides.iter().all(|side| (1..=SIDE_MAX).contains(side))
            && self.pieces.iter().all(follows)
    }

    /// A part that can be shown.
    fn part(&self, rect: Rect) -> Option<[u32; 4]> {
        let part = rect.within(self.width, self.height);
        part.filter(|[_, _, width, height]| width * height <= PIXELS_MAX)
    }

    fn stride(&self) -> u64 {
        u64::from(self.width) * PIXEL_BYTES
    }

    fn offset_of(&self, x: u32, y: u32) -> u64 {
        u64::from(y) * self.stride() + u64::from(x) * PIXEL_BYTES
    }

    fn bytes(&self) -> u64 {
        self.offset_of(0, self.height)
    }

    /// Whole pixels as BGRA; zeroes where there is no memory.
    fn read(&self, memory: &GuestMemory, offset: u64, data: &mut [u8]) {
        data.fill(0);
        let first = self.pieces.partition_point(|piece| piece.start <= offset);
        let (mut at, mut rest) = (offset, &mut *data);
        for piece in self.pieces.iter().skip(first.saturating_sub(1)) {
            let inside = at.saturating_sub(piece.start);
            let left = u64::from(piece.length).saturating_sub(inside);
            let (now, later) = rest.split_at_mut(left.min(rest.len() as u64) as usize);
            let address = GuestAddress(piece.address.saturating_add(inside));
            if memory.read_slice(now, address).is_err() {
                now.fill(0);
            }
            at += now.len() as u64;
            rest = later;
            if rest.is_empty() {
                break;
            }
        }
        if let Some(order) = order(self.format).filter(|order| *order != [0, 1, 2, 3]) {
            for pixel in data.as_chunks_mut::<4>().0 {
                *pixel = order.map(|at| pixel[at]);
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Shown {
    resource: u32,
    /// Left, top, width, height.
    part: [u32; 4],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Cursor {
    resource: u32,
    x: i32,
    y: i32,
}

/// All that a driver has told.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Told {
    resources: BTreeMap<u32, Resource>,
    shown: Option<Shown>,
    cursor: Option<Cursor>,
}

impl Told {
    /// Whether a driver can have told this.
    pub(super) fn makes_sense(&self) -> bool {
        let is_there = |shown: &Shown| {
            let [x, y, width, height] = shown.part.map(U32::new);
            let rect = Rect {
                x,
                y,
                width,
                height,
            };
            let resource = self.resources.get(&shown.resource);
            resource.is_some_and(|it| it.part(rect).is_some())
        };
        self.resources.values().all(Resource::makes_sense)
            && self.shown.as_ref().is_none_or(is_there)
    }

    fn resource(&mut self, id: U32) -> Result<&mut Resource, Refusal> {
        self.resources.get_mut(&id.get()).ok_or(Refusal::Resource)
    }

    fn shown(&self) -> Option<(&Resource, Shown)> {
        let shown = self.shown?;
        Some((self.resources.get(&shown.resource)?, shown))
    }

    fn pieces(&self) -> usize {
        let all = self.resources.values();
        all.map(|resource| resource.pieces.len()).sum()
    }
}

struct Inside {
    told: Told,
    /// What of the resource that is shown has changed since somebody looked, in bytes.
    changed: Range<u64>,
}

impl Inside {
    fn change(&mut self, from: u64, to: u64) {
        self.changed = match self.changed.is_empty() {
            true => from..to,
            false => self.changed.start.min(from)..self.changed.end.max(to),
        };
    }
}

/// The card, as its worker and those who look share it.
pub(super) struct Card {
    memory: Arc<GuestMemory>,
    inside: Mutex<Inside>,
    /// Width and height that somebody would like, 16 bits each.
    wanted: AtomicU32,
    /// The driver has yet to ask for them.
    has_news: AtomicBool,
    bell: EventFd,
}

/// An answer to a command.
pub(super) struct Answer {
    bytes: [u8; ANSWER_MAX],
    length: usize,
    is_refusal: bool,
}

const ANSWER_MAX: usize = size_of::<Header>() + SCREENS * SCREEN_BYTES;
/// A rectangle, whether it is there, flags.
const SCREEN_BYTES: usize = size_of::<Rect>() + 8;

impl Answer {
    fn new(told: &Header, done: Result<u32, Refusal>) -> Self {
        let flags = told.flags.get() & FENCE;
        let head = Header {
            kind: done.unwrap_or_else(|refusal| refusal as u32).into(),
            flags: flags.into(),
            fence: if flags != 0 { told.fence } else { 0.into() },
            ..Header::default()
        };
        let mut bytes = [0; ANSWER_MAX];
        let length = size_of::<Header>();
        bytes[..length].copy_from_slice(head.as_bytes());
        Self {
            bytes,
            length,
            is_refusal: done.is_err(),
        }
    }

    /// Says which screens there are: one.
    fn with_screen(mut self, (width, height): (u16, u16)) -> Self {
        let rect = Rect {
            width: u32::from(width).into(),
            height: u32::from(height).into(),
            ..Rect::default()
        };
        let at = self.length + size_of::<Rect>();
        self.bytes[self.length..at].copy_from_slice(rect.as_bytes());
        self.bytes[at] = 1;
        self.length = ANSWER_MAX;
        self
    }

    pub(super) fn bytes(&self) -> &[u8] {
        self.bytes.get(..self.length).unwrap_or(&[])
    }

    pub(super) fn is_refusal(&self) -> bool {
        self.is_refusal
    }
}

fn take<T: FromBytes + IntoBytes>(
    memory: &GuestMemory,
    request: &mut Segments,
) -> Result<T, Refusal> {
    let mut value = T::new_zeroed();
    let bytes = value.as_mut_bytes();
    let is_there = request.read(memory, bytes) && request.advance(bytes.len() as u64);
    is_there.then_some(value).ok_or(Refusal::Parameter)
}

impl Card {
    /// Over this memory.
    pub(super) fn new(memory: Arc<GuestMemory>) -> io::Result<Self> {
        let inside = Inside {
            told: Told::default(),
            changed: 0..0,
        };
        let card = Self {
            memory,
            inside: Mutex::new(inside),
            wanted: AtomicU32::new(0),
            has_news: AtomicBool::new(false),
            bell: EventFd::new(EFD_NONBLOCK)?,
        };
        card.want(USUAL);
        Ok(card)
    }

    fn lock(&self) -> MutexGuard<'_, Inside> {
        self.inside.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Forgets what it was told for this.
    pub(super) fn put(&self, told: Told) -> Told {
        let mut inside = self.lock();
        let before = std::mem::replace(&mut inside.told, told);
        let all = inside.told.shown().map_or(0, |(it, _)| it.bytes());
        inside.changed = 0..all;
        before
    }

    /// Rings when the driver is to look at the configuration.
    pub(super) fn bell(&self) -> &EventFd {
        &self.bell
    }

    pub(super) fn wanted(&self) -> (u16, u16) {
        let wanted = self.wanted.load(Ordering::SeqCst);
        ((wanted >> 16) as u16, wanted as u16)
    }

    /// Another size is wanted, as near to this as can be; whether it is another one.
    pub(super) fn want(&self, (width, height): (u16, u16)) -> bool {
        let (width, height) = (width.min(WANTED_MAX.0), height.min(WANTED_MAX.1));
        // Timings of screens know no other widths.
        let [width, height] = [width & !7, height].map(|side| u32::from(side.max(WANTED_MIN)));
        let wanted = width << 16 | height;
        self.wanted.swap(wanted, Ordering::SeqCst) != wanted
    }

    pub(super) fn has_news(&self) -> bool {
        self.has_news.load(Ordering::SeqCst)
    }

    pub(super) fn news_are_known(&self) {
        self.has_news.store(false, Ordering::SeqCst);
    }

    /// Does what a driver wants.
    pub(super) fn execute(&self, memory: &GuestMemory, request: &mut Segments) -> Answer {
        let Ok(head) = take::<Header>(memory, request) else {
            return Answer::new(&Header::default(), Err(Refusal::Parameter));
        };
        if head.kind.get() == command::DISPLAY_INFO {
            return Answer::new(&head, Ok(OK_DISPLAY_INFO)).with_screen(self.wanted());
        }
        let done = self.perform(head.kind.get(), memory, request);
        Answer::new(&head, done.map(|()| OK))
    }

    fn perform(
        &self,
        kind: u32,
        memory: &GuestMemory,
        request: &mut Segments,
    ) -> Result<(), Refusal> {
        let inside = &mut *self.lock();
        let told = &mut inside.told;
        match kind {
            command::CREATE => {
                let [id, format, width, height] = take::<[U32; 4]>(memory, request)?;
                let made = Resource {
                    format: format.get(),
                    width: width.get(),
                    height: height.get(),
                    pieces: Vec::new(),
                };
                if id == 0 || told.resources.contains_key(&id.get()) {
                    return Err(Refusal::Resource);
                }
                if !made.makes_sense() {
                    return Err(Refusal::Parameter);
                }
                if told.resources.len() >= RESOURCES_MAX {
                    return Err(Refusal::Memory);
                }
                told.resources.insert(id.get(), made);
            }
            command::UNREF => {
                let id = take::<U32>(memory, request)?.get();
                told.resources.remove(&id).ok_or(Refusal::Resource)?;
                told.shown.take_if(|shown| shown.resource == id);
                told.cursor.take_if(|cursor| cursor.resource == id);
            }
            command::SET_SCANOUT => {
                let (rect, [scanout, id]) =
                    (take::<Rect>(memory, request)?, take(memory, request)?);
                if U32::get(scanout) != 0 {
                    return Err(Refusal::Scanout);
                }
                if U32::get(id) == 0 {
                    told.shown = None;
                    return Ok(());
                }
                let resource = told.resource(id)?;
                let all = resource.bytes();
                let part = resource.part(rect).ok_or(Refusal::Parameter)?;
                told.shown = Some(Shown {
                    resource: id.get(),
                    part,
                });
                inside.change(0, all);
            }
            // What was transferred is seen by who looks.
            command::FLUSH => {
                let (rect, id) = (take::<Rect>(memory, request)?, take(memory, request)?);
                let resource = told.resource(id)?;
                let part = rect.within(resource.width, resource.height);
                part.ok_or(Refusal::Parameter)?;
            }
            command::TRANSFER => {
                let rect = take::<Rect>(memory, request)?;
                let (offset, id) = (take::<U64>(memory, request)?, take::<U32>(memory, request)?);
                let resource = told.resource(id)?;
                let part = rect.within(resource.width, resource.height);
                let [x, y, width, height] = part.ok_or(Refusal::Parameter)?;
                let start = resource.offset_of(x, y);
                // From anywhere else than where the picture is in memory: nobody would find it there.
                if offset.get() != start {
                    return Err(Refusal::Parameter);
                }
                let end = resource.offset_of(x + width, y + height - 1);
                if told.shown.is_some_and(|shown| shown.resource == id.get()) {
                    inside.change(start, end);
                }
            }
            command::ATTACH => {
                let [id, count] = take::<[U32; 2]>(memory, request)?;
                let room = PIECES_MAX.saturating_sub(told.pieces());
                let resource = told.resource(id)?;
                if count.get() as usize > room {
                    return Err(Refusal::Memory);
                }
                let (mut pieces, mut start) = (Vec::new(), 0);
                for _ in 0..count.get() {
                    let (address, [length, _]) = (
                        take::<U64>(memory, request)?.get(),
                        take::<[U32; 2]>(memory, request)?,
                    );
                    let length = length.get();
                    let is_there = memory.check_range(GuestAddress(address), length as usize);
                    // Of empty ones there could be any number to look through for each line.
                    if length == 0 || !is_there {
                        return Err(Refusal::Parameter);
                    }
                    pieces.push(Piece {
                        start,
                        address,
                        length,
                    });
                    start += u64::from(length);
                }
                resource.pieces = pieces;
            }
            command::DETACH => told.resource(take(memory, request)?)?.pieces = Vec::new(),
            command::UPDATE_CURSOR | command::MOVE_CURSOR => {
                let [scanout, x, y, _, id] = take::<[U32; 5]>(memory, request)?;
                if scanout != 0 {
                    return Err(Refusal::Scanout);
                }
                let (x, y) = (x.get() as i32, y.get() as i32);
                if kind == command::MOVE_CURSOR {
                    if let Some(cursor) = &mut told.cursor {
                        (cursor.x, cursor.y) = (x, y);
                    }
                    return Ok(());
                }
                told.cursor = None;
                if id == 0 {
                    return Ok(());
                }
                let resource = told.resource(id)?;
                if [resource.width, resource.height] != [POINTER_SIDE as u32; 2] {
                    return Err(Refusal::Parameter);
                }
                let resource = id.get();
                told.cursor = Some(Cursor { resource, x, y });
            }
            _ => return Err(Refusal::Unknown),
        }
        Ok(())
    }
}

impl Picture for Card {
    fn mode(&self) -> Option<Mode> {
        let inside = self.lock();
        let (resource, shown) = inside.told.shown()?;
        let [x, y, width, height] = shown.part;
        let mode = Mode {
            width: width.try_into().ok()?,
            height: height.try_into().ok()?,
            stride: resource.stride() as u32,
            offset: resource.offset_of(x, y) as u32,
            is_big_endian: false,
        };
        (mode.width >= SIDE_MIN && mode.height >= SIDE_MIN).then_some(mode)
    }

    fn take_dirty(&self) -> io::Result<PageSet> {
        let mut inside = self.lock();
        let all = inside.told.shown().map_or(0, |(it, _)| it.bytes());
        let mut pages = PageSet::none(all.div_ceil(PAGE) as usize);
        let changed = std::mem::replace(&mut inside.changed, 0..0);
        pages.add((changed.start / PAGE) as usize..changed.end.div_ceil(PAGE) as usize);
        Ok(pages)
    }

    fn read(&self, offset: u64, data: &mut [u8]) {
        match self.lock().told.shown() {
            Some((resource, _)) => resource.read(&self.memory, offset, data),
            None => data.fill(0),
        }
    }

    fn pointer(&self) -> Option<Pointer> {
        let inside = self.lock();
        let cursor = inside.told.cursor?;
        let resource = inside.told.resources.get(&cursor.resource)?;
        let mut bytes = vec![0; POINTER_SIDE * POINTER_SIDE * PIXEL_BYTES as usize];
        resource.read(&self.memory, 0, &mut bytes);
        let pixels = bytes.as_chunks().0.iter();
        Some(Pointer {
            x: cursor.x,
            y: cursor.y,
            pixels: pixels.map(|pixel| u32::from_le_bytes(*pixel)).collect(),
        })
    }

    fn ask_for(&self, size: (u16, u16)) -> bool {
        if self.want(size) {
            self.has_news.store(true, Ordering::SeqCst);
            // A counter at its maximum has rung.
            let _ = self.bell.write(1);
        }
        true
    }
}
