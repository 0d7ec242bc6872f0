"""The file formats of ``quorumlog produce`` and ``consume``. No name here is public."""
