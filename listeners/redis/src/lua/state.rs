//! One Lua state, with the scripts that were compiled in it.

use std::collections::BTreeMap;
use std::rc::Rc;

use bytes::Bytes;
use mlua::{Error, Function, HookTriggers, Lua, LuaOptions, StdLib, Table, Value, VmState};

use super::run::{HOOK_INSTRUCTIONS, Run};
use super::{Aborted, Host, Limits, Script, convert, errors, library, source};
use crate::reply::Reply;

/// The bounds on the cache of compiled scripts. Applications have a few dozen scripts; one that
/// generates them gains nothing from a cache, so a full cache is simply emptied.
pub(super) const CACHE_SCRIPTS_MAX: usize = 512;
pub(super) const CACHE_SOURCE_BYTES_MAX: usize = 1 << 20;

/// The heap above which a state is dropped instead of reused. A full cache fits below it.
const IDLE_HEAP_BYTES_MAX: usize = 16 << 20;

/// The garbage that a run may leave to the next, whose memory limit it raises by as much.
const GARBAGE_BYTES_MAX: usize = 1 << 20;

#[derive(Clone)]
pub(super) struct Compiled {
    function: Function,
    no_writes: bool,
}

pub(super) struct State {
    /// The library's function that runs a compiled script.
    execute: Function,
    /// The cleanup that `execute` skips when it is aborted.
    clear: Function,
    /// Keyed by the text, because two users could submit different scripts with the same SHA-1.
    pub(super) cache: BTreeMap<Bytes, Compiled>,
    cache_source_bytes: usize,
    /// The size of the heap after the last full collection.
    collected_bytes: usize,
    run: Rc<Run>,
    pub(super) lua: Lua,
}

impl State {
    pub(super) fn new(limits: Limits) -> mlua::Result<Self> {
        // The other libraries would give a script the node's files, its process, or the hook that
        // limits it.
        let libraries = StdLib::COROUTINE | StdLib::MATH | StdLib::STRING | StdLib::TABLE;
        let lua = Lua::new_with(libraries, LuaOptions::new())?;
        let run = Rc::new(Run::new(limits));
        let (execute, clear) = library::install(&lua, &run)?;
        let hooked = Rc::clone(&run);
        // Only a global hook also fires in coroutines.
        lua.set_global_hook(
            HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS),
            move |lua, _| hooked.on_hook(lua).map(|()| VmState::Continue),
        )?;
        Ok(Self {
            execute,
            clear,
            cache: BTreeMap::new(),
            cache_source_bytes: 0,
            collected_bytes: lua.used_memory(),
            run,
            lua,
        })
    }

    pub(super) fn compile(&mut self, script: &Script) -> Result<Compiled, Reply> {
        if let Some(compiled) = self.cache.get(&script.source) {
            return Ok(compiled.clone());
        }
        let (no_writes, body) = source::split_shebang(&script.source).map_err(Reply::error)?;
        let function = source::compile(&self.lua, body).map_err(|error| {
            let message = errors::message(&error);
            Reply::error(format!(
                "ERR Error compiling script (new function): {message}"
            ))
        })?;
        self.cache_source_bytes += script.source.len();
        if self.cache.len() >= CACHE_SCRIPTS_MAX || self.cache_source_bytes > CACHE_SOURCE_BYTES_MAX
        {
            self.cache.clear();
            self.cache_source_bytes = script.source.len();
        }
        let compiled = Compiled {
            function,
            no_writes,
        };
        // A copy, because the source may be a slice that keeps a connection's buffer alive.
        let text = Bytes::copy_from_slice(&script.source);
        self.cache.insert(text, compiled.clone());
        Ok(compiled)
    }

    /// Runs a script. After an `Err`, only [`State::recover`] makes the state usable again.
    pub(super) fn run(
        &self,
        script: &Compiled,
        sha: &str,
        keys: &[Bytes],
        argv: &[Bytes],
        host: &mut dyn Host,
    ) -> Result<Reply, Aborted> {
        if script.no_writes {
            host.forbid_writes();
        }
        let (lua, run) = (&self.lua, &*self.run);
        let reply = lua.scope(|scope| {
            run.begin(scope.create_function_mut(|_, ()| {
                run.serve(host);
                Ok(())
            })?);
            // The cached scripts of others are in the same heap, and must not count against this
            // one.
            lua.set_memory_limit(lua.used_memory() + run.limits.memory_bytes)?;
            let arguments = (&script.function, self.list(keys)?, self.list(argv)?);
            match self.execute.call::<(bool, Value)>(arguments)? {
                (true, value) => convert::to_reply(run, &value),
                (false, error) => errors::to_reply(run, &error, sha),
            }
        });
        run.end()?;
        // The script's own errors were caught above, so only exhausted memory is left.
        let lifted = |reply| lua.set_memory_limit(0).map(|_| reply);
        reply.and_then(lifted).map_err(|_: Error| Aborted::Memory)
    }

    /// Cleans up after an aborted run, and then recycles the state.
    pub(super) fn recover(self) -> Option<Self> {
        self.lua.set_memory_limit(0).ok()?;
        self.clear.call::<()>(()).ok()?;
        self.recycle()
    }

    /// Returns the state, unless it holds too much memory to be kept.
    pub(super) fn recycle(mut self) -> Option<Self> {
        let used = self.lua.used_memory();
        if used > IDLE_HEAP_BYTES_MAX {
            return None;
        }
        if used > self.collected_bytes + GARBAGE_BYTES_MAX {
            self.lua.gc_collect().ok()?;
            self.collected_bytes = self.lua.used_memory();
        }
        Some(self)
    }

    fn list(&self, items: &[Bytes]) -> mlua::Result<Table> {
        let list = self.lua.create_table_with_capacity(items.len(), 0)?;
        for (index, item) in items.iter().enumerate() {
            list.raw_seti(index + 1, self.lua.create_string(item)?)?;
        }
        Ok(list)
    }
}
