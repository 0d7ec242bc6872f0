"""No module imports itself through others, not even inside a function or for annotations."""

from graphlib import TopologicalSorter

import grimp


def test_the_modules_have_no_import_circles():
    everything = grimp.build_graph("quorumlog", cache_dir=None)
    executed = grimp.build_graph("quorumlog", cache_dir=None, exclude_type_checking_imports=True)
    imports = {name: executed.find_modules_directly_imported_by(name) for name in executed.modules}
    # The package itself imports its names only when they are used.
    for name in imports.keys() - {"quorumlog"}:
        imports[name] |= everything.find_modules_directly_imported_by(name)
    TopologicalSorter(imports).prepare()  # its CycleError lists the modules
