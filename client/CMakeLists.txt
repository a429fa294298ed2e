foreach(folder lib attention ctl bench trainer)
    add_subdirectory(${folder})
endforeach()
