//! Key bindings and the help line made from them.

use ratatui::crossterm::event::{KeyCode, KeyEvent, KeyModifiers};

/// A key, as the screens see it: what a serial terminal can be trusted to send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Key {
    /// A printable character.
    Char(char),
    /// Enter.
    Enter,
    /// Escape.
    Back,
    /// Cursor up.
    Up,
    /// Cursor down.
    Down,
    /// Page Up.
    PageUp,
    /// Page Down.
    PageDown,
    /// To the next field.
    Next,
    /// Delete to the left.
    Erase,
    /// Draw everything again (Ctrl-L).
    Redraw,
}

impl Key {
    /// How far the key moves down in a list.
    pub fn rows(self) -> isize {
        match self {
            Self::PageUp => -8,
            Self::Up => -1,
            Self::Down | Self::Next => 1,
            Self::PageDown => 8,
            _ => 0,
        }
    }
}

/// Translates; `None` for keys that mean nothing here.
pub fn translate(key: KeyEvent) -> Option<Key> {
    if key.modifiers.contains(KeyModifiers::CONTROL) {
        return match key.code {
            KeyCode::Char('l') => Some(Key::Redraw),
            KeyCode::Char('h') => Some(Key::Erase),
            KeyCode::Char('j' | 'm') => Some(Key::Enter),
            _ => None,
        };
    }
    match key.code {
        KeyCode::Char(c) => Some(Key::Char(c)),
        KeyCode::Enter => Some(Key::Enter),
        KeyCode::Esc => Some(Key::Back),
        KeyCode::Up => Some(Key::Up),
        KeyCode::Down => Some(Key::Down),
        KeyCode::PageUp => Some(Key::PageUp),
        KeyCode::PageDown => Some(Key::PageDown),
        KeyCode::Tab => Some(Key::Next),
        KeyCode::Backspace => Some(Key::Erase),
        _ => None,
    }
}
