"""The benchmarks. In each module, `measure` returns raw results and `render_section` formats them."""
