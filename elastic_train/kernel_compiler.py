"""How numba compiles and caches ``host_kernels``, and the operations on whole cache lines that it lacks.

numba caches beside the package, else in the user's cache or in ``NUMBA_CACHE_DIR``. A host that can write to none of
these compiles at every start.
"""

from __future__ import annotations

import hashlib
import inspect
import operator
from collections.abc import Callable
from functools import reduce
from pathlib import Path
from typing import Any, TypeVar, cast

import numba
from llvmlite import binding, ir
from numba.extending import intrinsic, models, overload, register_model

LINE = 16
"""Numbers in a cache line."""

Function = TypeVar("Function", bound=Callable[..., Any])


def _fingerprint(function: Callable[..., Any]) -> str:
    """Return a digest of all that decides a kernel's machine code."""
    sources = [Path(file).read_bytes() for file in (__file__, inspect.getfile(function))]
    settings = [getattr(numba.config, name) for name in ("CPU_NAME", "CPU_FEATURES", "BOUNDSCHECK")]
    processor = binding.get_host_cpu_name(), binding.get_host_cpu_features().flatten()
    return hashlib.blake2b(repr((sources, numba.__version__, settings, processor)).encode(), digest_size=8).hexdigest()


def kernel(signature: str, **options: Any) -> Callable[[Function], Function]:
    """Compile a function that Python calls. It releases the GIL."""

    def compile_kernel(function: Function) -> Function:
        jit = numba.njit
        try:
            # numba names its cache files after the function, and writes them without a lock. With one name, unlike
            # hosts on a shared file system would get each other's code, and a full disk would leave an old release's.
            function.__qualname__ += f"_{_fingerprint(function)}"
            return cast(Function, jit(signature, cache=True, nogil=True, error_model="numpy", **options)(function))
        except Exception:
            # No folder is writable, the disk is full, or the cache is damaged.
            return cast(Function, jit(signature, nogil=True, error_model="numpy", **options)(function))

    return compile_kernel


def kernel_part(function: Function) -> Function:
    """Mark a function that only kernels call."""
    return cast(Function, numba.njit(error_model="numpy", forceinline=True)(function))


def _instruction(function: Callable[..., Any]) -> Callable[..., Any]:
    """Mark a function that returns a signature and a generator of LLVM's code. Kernels call it without its context."""
    return cast(Callable[..., Any], intrinsic(function))


# -- whole cache lines ---------------------------------------------------------------------------------------------
#
# numba's own loops cannot write past the cache, and use half a register once they also hash.

Line = Any
"""In a kernel: the 16 float32 of a cache line in registers. It adds, subtracts, and is multiplied by a float32."""


class _LineType(numba.types.Type):
    pass


_LINE_TYPE = _LineType("Line")
_FLOATS = ir.VectorType(ir.FloatType(), LINE)
_PAIRS = ir.VectorType(ir.IntType(64), LINE // 2)
register_model(_LineType)(lambda manager, kind: models.PrimitiveModel(manager, kind, _FLOATS))  # type: ignore[no-untyped-call]


def _address(context: Any, builder: Any, kind: Any, array: Any, at: Any) -> Any:
    """Generate the address of the line that begins at a flat index."""
    first = context.make_array(kind)(context, builder, array).data
    return builder.bitcast(builder.gep(first, [at]), _FLOATS.as_pointer())


@_instruction
def load(typing_context: Any, array: Any, at: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        return builder.load(_address(context, builder, array, *arguments), align=4)

    return _LINE_TYPE(array, numba.int64), generate


@_instruction
def store(typing_context: Any, line: Any, array: Any, at: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        builder.store(arguments[0], _address(context, builder, array, *arguments[1:]), align=4)

    return numba.void(line, array, numba.int64), generate


@_instruction
def store_past_cache(typing_context: Any, line: Any, array: Any, at: Any) -> Any:
    """Store without reading the old line first. It must begin a cache line, and the kernel must end with ``fence``."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        store = builder.store(arguments[0], _address(context, builder, array, *arguments[1:]), align=4 * LINE)
        store.set_metadata("nontemporal", builder.module.add_metadata([ir.IntType(32)(1)]))

    return numba.void(line, array, numba.int64), generate


@_instruction
def fence(typing_context: Any) -> Any:
    """Make the stores past the cache visible to other threads."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> None:
        builder.fence("seq_cst")

    return numba.void(), generate


@_instruction
def line_of(typing_context: Any, number: Any) -> Any:
    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        first = builder.insert_element(_FLOATS(None), arguments[0], ir.IntType(32)(0))
        return builder.shuffle_vector(first, first, ir.VectorType(ir.IntType(32), LINE)(None))

    return _LINE_TYPE(numba.float32), generate


@_instruction
def add_products(typing_context: Any, sums: Any, words: Any, keys: Any) -> Any:
    """Take the bits of ``sums`` as 8 int64, and add the 16 products of the int32 in ``words`` and ``keys``."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        total, *factors = (builder.bitcast(argument, _PAIRS) for argument in arguments)
        half = _PAIRS([32] * (LINE // 2))
        for halves in (factors, [builder.shl(factor, half) for factor in factors]):
            total = builder.add(total, builder.mul(*(builder.ashr(factor, half) for factor in halves)))
        return builder.bitcast(total, _FLOATS)

    return _LINE_TYPE(sums, words, keys), generate


@_instruction
def sum_of_pairs(typing_context: Any, sums: Any) -> Any:
    """Return the sum of a line's bits as 8 int64."""

    def generate(context: Any, builder: Any, signature: Any, arguments: Any) -> Any:
        pairs = builder.bitcast(arguments[0], _PAIRS)
        return reduce(builder.add, [builder.extract_element(pairs, ir.IntType(32)(n)) for n in range(LINE // 2)])

    return numba.uint64(sums), generate


def _define(python_operator: Any, instruction: str) -> None:
    @_instruction
    def apply(typing_context: Any, left: Any, right: Any) -> Any:
        return _LINE_TYPE(left, right), lambda context, builder, _, lines: getattr(builder, instruction)(*lines)

    @overload(python_operator, strict=False)
    def for_lines(left: Any, right: Any) -> Any:
        if left != _LINE_TYPE:
            return None
        if right == _LINE_TYPE:
            return lambda left, right: apply(left, right)  # noqa: PLW0108
        return lambda left, right: apply(left, line_of(right))


_define(operator.add, "fadd")
_define(operator.sub, "fsub")
_define(operator.mul, "fmul")
